"""PyTorch's contenders: DDP, its communication hooks, and its local SGD."""

from typing import Any

from .._harness import peers
from . import task
from .methods import Method


def join(address: str, number: int, index: int) -> None:
    """Makes this process one of a gloo group."""
    peers.require("torch.distributed").init_process_group(
        "gloo", f"tcp://{address}", world_size=number, rank=index
    )


class Learners:
    """The learner of this process; see `jax_learner.Learners`."""

    def __init__(self, method: Method, table: str, number: int, steps: int, seed: int):
        torch = self._torch = peers.require("torch")
        self._rows, self._number, self._seed = task.read(table, "train"), number, seed
        self._rates = task.learning_rates(steps, method.peak)
        self._model = _classifier(torch, task.draw_head(self._rows, seed))
        self._optimizer = torch.optim.AdamW(
            self._model.parameters(), betas=task.BETAS, weight_decay=task.WEIGHT_DECAY, fused=True
        )
        if (period := method.learners.local_steps) > 1:
            averagers = peers.require("torch.distributed.algorithms.model_averaging.averagers")
            self._shared = self._model
            self._optimizer = peers.require("torch.distributed.optim").PostLocalSGDOptimizer(
                self._optimizer, averagers.PeriodicModelAverager(period, warmup_steps=period - 1)
            )
        else:
            self._shared = _data_parallel(torch, self._model, method, seed)

    def step(self, number: int) -> float:
        """Takes a step; returns its loss."""
        index = self._torch.distributed.get_rank()
        batch = task.draw_batch(self._rows, self._number, self._seed, index, number)
        self._optimizer.param_groups[0]["lr"] = self._rates[min(number, len(self._rates) - 1)]
        self._optimizer.zero_grad()
        scores = self._shared(batch).log_softmax(-1)
        loss = -(scores * self._torch.tensor(batch["targets"])).sum() / len(scores)
        loss.backward()
        self._optimizer.step()
        return loss.item()

    def accuracy(self, rows: task.Batch) -> float:
        """Of this learner, which all equal after an exchange."""
        with self._torch.no_grad():
            return task.accuracy(lambda batch: self._model(batch).numpy(), rows)


def _classifier(torch: Any, head: Any) -> Any:
    transformers = peers.require("transformers")
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()

    class Classifier(torch.nn.Module):
        def __init__(self) -> None:
            super().__init__()
            # It comes without dropout.  Our encoder has the one segment in its positions.
            self.bert = transformers.BertModel.from_pretrained(
                task.fetch(), add_pooling_layer=False
            )
            self.bert.embeddings.token_type_embeddings.requires_grad_(False)
            self.head = torch.nn.Parameter(torch.tensor(head))

        def forward(self, batch: task.Batch) -> Any:
            ids, positions = (torch.tensor(batch[name]).long() for name in ("ids", "positions"))
            texts = (positions == 0).cumsum(-1)
            visible = texts[:, None, :, None] == texts[:, None, None, :]
            states = self.bert(ids, attention_mask=visible, position_ids=positions)[0]
            return torch.tensor(batch["pool"]) @ states @ self.head

    return Classifier()


def _data_parallel(torch: Any, model: Any, method: Method, seed: int) -> Any:
    hooks = peers.require("torch.distributed.algorithms.ddp_comm_hooks")
    shared = torch.nn.parallel.DistributedDataParallel(
        model,
        forward_sync_buffers=False,
        gradient_as_bucket_view=True,
        # PowerSGD starts all-reduces in gloo's threads, where several buckets have no fixed order.
        bucket_cap_mb=1000 if method.hook == "power_sgd" else None,
    )
    if method.hook == "float16":
        shared.register_comm_hook(None, hooks.default_hooks.fp16_compress_hook)
    if method.hook == "power_sgd":
        state = hooks.powerSGD_hook.PowerSGDState(
            None, method.rank, start_powerSGD_iter=method.dense_steps, random_seed=seed
        )
        shared.register_comm_hook(state, hooks.powerSGD_hook.powerSGD_hook)
    return shared
