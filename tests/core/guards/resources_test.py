"""Core and memory counts on a simulated host with 96 cores and 512 GiB, under cgroup limits."""

import ctypes
import os
import runpy
import shutil
import sys
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest

from gossamer.cli import benchmark_scripts
from gossamer.core.asynchrony import rounds
from gossamer.core.guards import resources
from gossamer.core.kernels.cpp import numpy_calls
from gossamer.core.learners_config import LearnersConfig
from gossamer.core.training import engines, host_memory, readers
from gossamer.speech.corpora.synthetic import synthetic_corpus

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="Only Linux has cgroups.")
GIB = 2**30
V1 = {"cpu.cfs_quota_us": 250000, "cpu.cfs_period_us": 100000, "memory.limit_in_bytes": 4 * GIB}
V2 = {"cpu.max": "250000 100000", "memory.max": 4 * GIB}
UNLIMITED_V1 = V1 | {"cpu.cfs_quota_us": -1, "memory.limit_in_bytes": 2**63 - 4096}
UNLIMITED_V2 = {"cpu.max": "max 100000", "memory.max": "max"}


@pytest.fixture
def join_cgroup(tmp_path, monkeypatch):
    """Simulates the host; the function mounts cgroups and puts this process into one."""
    sizes, sysconf = {"SC_PAGE_SIZE": 4096, "SC_PHYS_PAGES": 512 * GIB // 4096}, os.sysconf
    monkeypatch.setattr(os, "sysconf", lambda name: sizes.get(name) or sysconf(name))
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(96))
    monkeypatch.setattr(os, "cpu_count", lambda: 96)
    monkeypatch.setattr(resources, "_CONTAINER_LIMITS", ())
    monkeypatch.setattr(resources, "_PROC_SELF", tmp_path)
    monkeypatch.setattr(resources, "_read_cpu_quotas", resources._read_cpu_quotas.__wrapped__)

    def join(levels, version=2, path="/", root="/"):
        controllers, kind = ("cpu,cpuacct,memory", "cgroup") if version == 1 else ("", "cgroup2")
        (tmp_path / "cgroup").write_text(f"0:{controllers}:{path}\n3:cpuset:/other\n")
        mount = f"36 27 0:32 {root} {tmp_path}/c\\040g rw shared:9 - {kind} none rw,{controllers}\n"
        (tmp_path / "mountinfo").write_text("1 0 8:1 / / rw - ext4 /dev/sda1 rw\n" + mount)
        for level, files in levels.items():
            folder = tmp_path / "c g" / level
            folder.mkdir(parents=True, exist_ok=True)
            for name, value in files.items():
                (folder / name).write_text(f"{value}\n")

    return join


def count():
    return resources.count_cores(), resources.count_memory() / GIB


@pytest.mark.parametrize(
    ("version", "limits", "none"), [(1, V1, UNLIMITED_V1), (2, V2, UNLIMITED_V2)]
)
@pytest.mark.parametrize("level", ["", "job", "job/step", "other"])
@pytest.mark.parametrize("root", ["/", "/docker/abc/"])
def test_limits_of_the_cgroup_and_its_ancestors_apply(
    join_cgroup, version, limits, none, level, root
):
    levels = dict.fromkeys(["", "job", "job/step"], none) | {level: limits}
    join_cgroup(levels, version, f"{root}job/step", root)
    assert count() == ((96, 512) if level == "other" else (3, 4))


def test_the_smallest_limit_applies(join_cgroup):
    join_cgroup({"": V2, "job": {"cpu.max": "1000 100000", "memory.max": 8 * GIB}}, path="/job")
    assert count() == (1, 4)


def test_version_1_reports_hidden_ancestors(join_cgroup):
    join_cgroup({"": {"memory.stat": f"rss 1\nhierarchical_memory_limit {GIB}"}}, version=1)
    assert count() == (96, 1)


def test_missing_and_unrelated_cgroups_are_ignored(join_cgroup):
    assert count() == (96, 512)
    for path, root in ("/job", "/other"), ("/../job", "/"):
        join_cgroup({"": V2}, path=path, root=root)
        assert count() == (96, 512)


@pytest.mark.parametrize(
    ("limits", "shared_memory", "expected"),
    [
        ({}, 256 * GIB, 96),
        ({}, GIB // 64, 0),
        ({"memory.max": 4 * GIB}, 2 * GIB, 0),
        ({"memory.max": 32 * GIB}, 2 * GIB, 15),
        ({"cpu.max": "800000 100000"}, 2 * GIB, 8),
    ],
)
def test_data_loader_processes_fit_the_limits(
    join_cgroup, monkeypatch, limits, shared_memory, expected
):
    join_cgroup({"": limits})
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=shared_memory))
    monkeypatch.setattr(readers, "_PATIENCE", -1)
    monkeypatch.setattr(readers, "_NOTABLE_SHARE", 0)
    batch = np.zeros((128, 32, 32, 3), np.float32)
    batches = readers.ReadAhead(lambda _: batch, readers.count_readers(None))
    next(batches)  # The processes would start with the second batch.
    batches.close()
    assert batches.num_processes == expected


@pytest.mark.filterwarnings("ignore:.*found in sys.modules")
@pytest.mark.parametrize(("limits", "cores", "gib"), [({}, 96, 512), (V2, 3, 4)])
def test_other_defaults_follow_the_limits(join_cgroup, monkeypatch, tmp_path, limits, cores, gib):
    join_cgroup({"": limits})
    monkeypatch.delenv("OMP_NUM_THREADS", raising=False)
    assert numpy_calls._cores() == cores
    assert runpy.run_module("gossamer.cli.node")["_Arguments"].cpus == cores
    host = benchmark_scripts.describe_host()
    assert (host["cores"], host["memory"]) == (str(cores), f"{gib} GiB")
    with mock.patch("concurrent.futures.ProcessPoolExecutor") as pool:
        next(synthetic_corpus._render_all(tmp_path, mock.Mock(), None))
    assert pool.call_args.args == (cores,)
    with mock.patch.object(ctypes, "CDLL") as libc, mock.patch.dict(os.environ, clear=True):
        host_memory.keep_freed_memory.__wrapped__()
    libc().mallopt.assert_any_call(host_memory._MMAP_THRESHOLD, min(gib * GIB // 64, 2**31 - 1))


@pytest.mark.parametrize(("limits", "threads"), [({}, 24), (V2, 1)])
def test_four_ray_actors_share_the_available_cores(join_cgroup, limits, threads):
    join_cgroup({"": limits})
    config = mock.Mock(learners=LearnersConfig(4, engine="ray"), seed=0)
    with mock.patch.object(engines, "Actors") as actors:
        engines._runtime(mock.Mock(first=None, statistics=(), num_parts=1, num_steps=1), config)
    assert actors.call_args.kwargs["num_threads"] == threads
    with mock.patch.object(rounds._ray_cluster, "import_ray") as ray:
        run = mock.Mock(_engine="ray", _actors={}, _num_learners=4, _environment=None)
        rounds.Rounds._submit(run, 0, 0, None)
    assert ray().remote.call_args.kwargs["runtime_env"]["env_vars"]["NPROC"] == str(threads)


def test_a_processor_without_a_family_is_named_by_its_architecture():
    of_arm = "processor\t: 0\nmodel name\t: ARMv8 Processor rev 1 (v8l)\nCPU part\t: 0xd08\n"
    with mock.patch.object(resources.Path, "read_text", return_value=of_arm):
        assert resources.describe_processor() == os.uname().machine
