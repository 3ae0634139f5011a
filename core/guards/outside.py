"""All switches that keep gossamer's dependencies from contacting other machines on its behalf.

gossamer fetches a model or a public data set that the user names and that is missing, and talks to
the user's own cluster. Nothing else goes out; docs/network.md states this for users. Whatever uses
one of the packages below calls `switch_off_reports` first, and a node of Ray starts with
`ray_switches`.
"""

import json
import os
import sys

SWITCHES = {
    # ONNX Runtime's official builds report their use to Microsoft. It is read at the import.
    "ORT_DISABLE_TELEMETRY": "1",
    # The hub's client tells which packages are installed, and fetches a list of coding agents to
    # tell by which one it is run. Its downloader hf_xet reports each transfer.
    "HF_HUB_DISABLE_TELEMETRY": "1",
    # For a repository without safetensors, transformers asks a service to open a pull request.
    "DISABLE_SAFETENSORS_CONVERSION": "1",
    # pip, which fetches packages with public texts, asks the index for a newer pip.
    "PIP_DISABLE_PIP_VERSION_CHECK": "1",
}

RAY_VERSIONS = ("2.61.0",)
"""Those whose source was read for `ray_switches`, which rest on private behavior. The extra `ray`
of pyproject.toml admits the same."""


def switch_off_reports() -> None:
    """Sets `SWITCHES` for this process and its children, but for those that the user has set."""
    for name, value in SWITCHES.items():
        if not os.environ.get(name):
            os.environ[name] = value
    # The hub's client has read its switch already if it is imported.
    hub_settings = sys.modules.get("huggingface_hub.constants")
    if hub_settings is not None and os.environ["HF_HUB_DISABLE_TELEMETRY"] == "1":
        vars(hub_settings)["HF_HUB_DISABLE_TELEMETRY"] = True


def ray_switches() -> dict[str, str]:
    """Returns the environment in which the processes of a Ray node contact their own cluster only.

    Left alone, Ray reaches out in four ways, whether or not its dashboard is on.
    """
    resources = json.loads(os.environ.get("RAY_OVERRIDE_RESOURCES") or "{}")
    return {
        # Every head asks the metadata addresses of Azure, Google and AWS which cloud it runs in
        # (`usage_lib.get_cluster_config_to_report`), but only if opening
        # ~/ray_bootstrap_config.yaml raises FileNotFoundError. Below a device the error is another.
        "HOME": os.devnull,
        # A head reports to Ray's makers, also that its statistics are off (`UsageStatsHead.run`).
        # An empty address is refused before any connection is made.
        "RAY_USAGE_STATS_ENABLED": "0",
        "RAY_USAGE_STATS_REPORT_URL": "",
        # A node with TPUs asks Google's metadata address for their type (`tpu._get_tpu_metadata`).
        # Ray looks only for those accelerators whose number it is not told.
        "RAY_OVERRIDE_RESOURCES": json.dumps({"TPU": 0} | resources),
        # A process finds its own address by connecting a socket to a public name server
        # (`services.get_node_ip_address`). Those of a node are told its address; where one asks all
        # the same, this switch answers with the loopback address.
        "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",
    }
