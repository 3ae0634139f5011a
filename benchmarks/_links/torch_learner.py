"""PyTorch's contenders: DDP, its communication hooks, and its local SGD."""

from collections.abc import Callable
from typing import Any

from .._harness import peers
from . import task
from .job import Job
from .methods import METHODS, Method


def join(address: str, number: int, index: int) -> None:
    """Makes this process one of a gloo group."""
    peers.require("torch.distributed").init_process_group(
        "gloo", f"tcp://{address}", world_size=number, rank=index
    )


class Learners:
    """The learner of this process; see `jax_learner.Learners`."""

    def __init__(self, job: Job, rows: task.Batch, seed: int):
        torch = self._torch = peers.require("torch")
        method, self._job = METHODS[job.run.method], job
        self._rates = task.learning_rates(job.task, job.run.steps, job.run.learning_rate)
        weights = task.draw_weights(job.task, rows, seed)
        if job.task.is_fine_tuning:
            self._model = _classifier(torch, job.encoder, weights["head"])
        else:
            self._model = _perceptron(torch, weights)
        b1, b2 = task.BETAS
        self._optimizer = torch.optim.AdamW(
            self._model.parameters(),
            betas=(b1 if method.has_momentum else 0.0, b2),
            weight_decay=task.WEIGHT_DECAY,
            fused=True,
        )
        if (period := job.run.period or method.learners.local_steps) > 1:
            averagers = peers.require("torch.distributed.algorithms.model_averaging.averagers")
            self._shared = self._model
            self._optimizer = peers.require("torch.distributed.optim").PostLocalSGDOptimizer(
                self._optimizer, averagers.PeriodicModelAverager(period, warmup_steps=period - 1)
            )
        else:
            self._shared = _data_parallel(torch, self._model, method, job.task, seed)

    def step(self, number: int, batch: task.Batch) -> float:
        """Takes a step; returns the loss of this learner."""
        index = self._torch.distributed.get_rank()
        batch = {name: x[index] for name, x in batch.items()}
        self._optimizer.param_groups[0]["lr"] = self._rates[number]
        self._optimizer.zero_grad()
        total = -(self._shared(batch).log_softmax(-1) * self._torch.tensor(batch["targets"])).sum()
        loss = total * self._job.run.number / self._job.task.rows
        loss.backward()
        self._optimizer.step()
        return loss.item()

    def save(self) -> Any:
        """See `jax_learner.Learners.save`."""
        return self._model.state_dict(), self._optimizer.state_dict()

    def restore(self, saved: Any) -> None:
        """See `jax_learner.Learners.restore`."""
        self._model.load_state_dict(saved[0])
        self._optimizer.load_state_dict(saved[1])
        if inner := getattr(self._optimizer, "optim", None):
            # Loading gives the wrapped optimizer new groups; `step` sets the learning rate there.
            self._optimizer.param_groups = inner.param_groups

    def weights(self) -> dict[str, Any]:
        """See `jax_learner.Learners.weights`."""
        return {name: x.detach().numpy() for name, x in self._model.weights.items()}

    def logits(self) -> Callable[[task.Batch], Any]:
        """The predictions of this learner, which all equal after an exchange."""
        return self._torch.no_grad()(lambda batch: self._model(batch).numpy())


def _perceptron(torch: Any, weights: dict[str, Any]) -> Any:
    class Perceptron(torch.nn.Module):
        def __init__(self) -> None:
            super().__init__()
            tensors = {name: torch.tensor(x) for name, x in weights.items()}
            self.weights = torch.nn.ParameterDict(tensors)

        def forward(self, batch: task.Batch) -> Any:
            return task.predict_letters(self.weights, torch.tensor(batch["ids"]).long(), torch.relu)

    return Perceptron()


def _classifier(torch: Any, encoder: str, head: Any) -> Any:
    transformers = peers.require("transformers")
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()

    class Classifier(torch.nn.Module):
        def __init__(self) -> None:
            super().__init__()
            # It comes without dropout.  Our encoder has the one segment in its positions.
            self.bert = transformers.BertModel.from_pretrained(encoder, add_pooling_layer=False)
            self.bert.embeddings.token_type_embeddings.requires_grad_(False)
            self.head = torch.nn.Parameter(torch.tensor(head))

        def forward(self, batch: task.Batch) -> Any:
            ids, positions = (torch.tensor(batch[name]).long() for name in ("ids", "positions"))
            texts = (positions == 0).cumsum(-1)
            visible = texts[:, None, :, None] == texts[:, None, None, :]
            states = self.bert(ids, attention_mask=visible, position_ids=positions)[0]
            return torch.tensor(batch["pool"]) @ states @ self.head

    return Classifier()


def _data_parallel(torch: Any, model: Any, method: Method, kind: task.Task, seed: int) -> Any:
    hooks = peers.require("torch.distributed.algorithms.ddp_comm_hooks")
    shared = torch.nn.parallel.DistributedDataParallel(
        model,
        init_sync=False,  # All start from the same weights, so none need be sent.
        forward_sync_buffers=False,
        gradient_as_bucket_view=True,
        # PowerSGD starts all-reduces in gloo's threads, where several buckets have no fixed order.
        bucket_cap_mb=1000 if method.hook == "power_sgd" else None,
    )
    if method.hook == "float16":
        shared.register_comm_hook(None, hooks.default_hooks.fp16_compress_hook)
    if method.hook == "power_sgd":
        # One rank serves all matrices; these are about a rate of 100. With error feedback PyTorch
        # allows no fewer than two dense steps.
        rank = 4 if kind.is_fine_tuning else 1
        state = hooks.powerSGD_hook.PowerSGDState(
            None, rank, start_powerSGD_iter=2, random_seed=seed
        )
        shared.register_comm_hook(state, hooks.powerSGD_hook.powerSGD_hook)
    return shared
