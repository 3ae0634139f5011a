"""Each launcher's variables lead to its processes; nothing is asked, and nobody is connected."""

import importlib.machinery
import sys
import types
from unittest import mock

import jax
import pytest
from jax._src import clusters, distributed

from gossamer.core import processes

VARIABLES = {
    "slurm": {
        "SLURM_JOB_ID": "4097",
        "SLURM_STEP_NODELIST": "first[01-02],second",
        "SLURM_NTASKS": "4",
        "SLURM_PROCID": "2",
        "SLURM_LOCALID": "0",
    },
    "ompi": {
        "OMPI_MCA_orte_hnp_uri": "8192.0;tcp://127.0.0.1,127.0.0.2:34911",
        "OMPI_COMM_WORLD_SIZE": "4",
        "OMPI_COMM_WORLD_RANK": "2",
        "OMPI_COMM_WORLD_LOCAL_RANK": "0",
    },
    "mpi4py": {},
    "k8s": {"KUBERNETES_SERVICE_HOST": "127.0.0.1", "HOSTNAME": "pod", "JOB_COMPLETION_INDEX": "2"},
}
ADDRESSES = {
    "slurm": "first01:61441",  # 61440 and the last twelve bits of the job's number
    "ompi": "127.0.0.1:61442",
    "mpi4py": "first:1234",
    "k8s": "gossip-0.learners:55527",
}


@pytest.fixture
def state(monkeypatch):
    """What JAX would connect with."""
    found = distributed.State()
    monkeypatch.setattr(distributed, "global_state", found)
    monkeypatch.setattr(distributed, "_jax", mock.Mock())
    monkeypatch.setattr(distributed.xla_bridge, "backends_are_initialized", lambda: False)
    monkeypatch.setattr("socket.gethostbyname", lambda name: "127.0.0.1")
    for name in [name for names in VARIABLES.values() for name in names]:
        monkeypatch.delenv(name, raising=False)
    yield found
    jax.config.update("jax_cuda_visible_devices", "all")
    jax.config.update("jax_rocm_visible_devices", "all")


def install(monkeypatch, name, **contents):
    """A package that holds no more than `contents`."""
    package = types.ModuleType(name)
    package.__spec__ = importlib.machinery.ModuleSpec(name, None)
    vars(package).update(contents)
    monkeypatch.setitem(sys.modules, name, package)


@pytest.fixture
def packages(monkeypatch):
    """Stand-ins of mpi4py and kubernetes, which tell of a third process of four."""
    world = mock.Mock()
    world.Get_rank.return_value = 2
    world.Get_size.return_value = 4
    world.bcast.return_value = "first:1234"
    world.Split_type.return_value.Get_rank.return_value = 0
    install(monkeypatch, "mpi4py", MPI=mock.Mock(COMM_WORLD=world))

    client = mock.Mock()
    pod = mock.Mock()
    pod.metadata.labels = {"job-name": "gossip"}
    pod.metadata.owner_references = [mock.Mock(controller=True, kind="Job")]
    pod.spec.subdomain = "learners"
    client.CoreV1Api().list_namespaced_pod.return_value.items = [pod]
    job = client.BatchV1Api().read_namespaced_job.return_value
    job.metadata = mock.Mock(labels={})
    job.metadata.name = "gossip"
    job.spec.parallelism = 4
    client.exceptions.ApiException = RuntimeError
    install(monkeypatch, "kubernetes", client=client, config=mock.Mock())
    monkeypatch.setattr(clusters.K8sCluster, "_namespace", lambda: "default")


@pytest.mark.sampled(1)
@pytest.mark.usefixtures("packages")
@pytest.mark.parametrize(
    "launcher", [pytest.param(x, marks=pytest.mark.slow) if x == "k8s" else x for x in VARIABLES]
)
def test_a_launcher_names_the_processes(launcher, state, monkeypatch):
    for name, value in VARIABLES[launcher].items():
        monkeypatch.setenv(name, value)
    processes.join(launcher)
    found = state.coordinator_address, state.num_processes, state.process_id
    assert found == (ADDRESSES[launcher], 4, 2)
    assert state.client.connect.called


@pytest.mark.slow
@pytest.mark.usefixtures("packages")
@pytest.mark.parametrize("launcher", ["slurm", "ompi", "k8s"])
def test_without_its_variables_a_launcher_is_refused(launcher, state):
    missing = f"not launched by it .{next(iter(VARIABLES[launcher]))} is not set"
    with pytest.raises(ValueError, match=missing):
        processes.join(launcher)
    assert state.client is None


@pytest.mark.parametrize(("launcher", "package"), processes.PACKAGES.items())
def test_a_missing_package_is_named(launcher, package, monkeypatch):
    monkeypatch.setitem(sys.modules, package, None)
    with pytest.raises(ValueError, match=f"`cluster` {launcher} needs {package}: pip install"):
        processes.join(launcher)
