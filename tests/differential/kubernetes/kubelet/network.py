"""Gives each pod a network namespace on a bridge, and then runs the CNI plugins that were chained to the node's."""

import contextlib
import ipaddress
import itertools
import json
import subprocess
from pathlib import Path

from differential.kubernetes.api import Object
from differential.kubernetes.control_plane import POD_NETWORK
from differential.kubernetes.kubelet.filesystem import NODE_ROOT, bind, build_entry_command, create_root
from differential.mesh import SETUP_TIMEOUT_SECONDS, SetupError, run_program, wait_until

NETWORK = ipaddress.ip_network(POD_NETWORK)
GATEWAY = NETWORK[1]
CNI_CONFIG = NODE_ROOT / "etc/cni/net.d/10-pods.conflist"
CNI_PROGRAMS = "/opt/cni/bin"

_numbers = itertools.count(2)


class CniError(Exception):
    """A plugin failed. The kubelet tries again."""


def create_node_network() -> None:
    commands = f"""link add pods type bridge
        address add {GATEWAY}/{NETWORK.prefixlen} dev pods
        link set pods address 02:00:00:00:00:01 up
        netns add unused"""
    # The first namespace makes /run/netns a shared mount, before pods mount it.
    run_program("ip", "-batch", "-", input=commands)
    # Replies between pods must pass the firewall, which undoes kube-proxy's translation.
    for setting in ("ipv4/ip_forward", "bridge/bridge-nf-call-iptables"):
        path = Path("/proc/sys/net", setting)
        if not path.exists():
            raise SetupError(f"{path} not found; run `modprobe br_netfilter`")
        path.write_text("1")
    create_root(NODE_ROOT, {})
    bind(Path("/run/netns"), NODE_ROOT / "run/netns", read_only=False)
    # The agent chains its plugin only if it finds the network's own.
    programs = NODE_ROOT / CNI_PROGRAMS.lstrip("/")
    programs.mkdir(parents=True)
    (programs / "bridge").touch()
    CNI_CONFIG.parent.mkdir(parents=True)
    CNI_CONFIG.write_text(json.dumps({"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "bridge"}]}))


class PodNetwork:
    """Does the work of the first plugin, `bridge`, itself. Addresses are not reused."""

    def __init__(self, metadata: Object) -> None:
        number = next(_numbers)
        self.address = str(NETWORK[number])
        self._name = f"pod{number}"
        self.namespace = f"/var/run/netns/{self._name}"
        self._metadata = metadata

    def create(self) -> None:
        outside = f"""netns add {self._name}
            link add {self._name} type veth peer name eth0 netns {self._name}
            link set {self._name} master pods up
            link set {self._name} type bridge_slave hairpin on"""
        inside = f"""link set lo up
            address add {self.address}/{NETWORK.prefixlen} dev eth0
            link set eth0 up
            route add default via {GATEWAY}"""
        run_program("ip", "-batch", "-", input=outside)
        run_program("nsenter", f"--net={self.namespace}", "ip", "-batch", "-", input=inside)

    def run_plugins(self, command: str) -> None:
        chain = json.loads(CNI_CONFIG.read_text())
        pod = {"NAMESPACE": self._metadata["namespace"], "NAME": self._metadata["name"], "UID": self._metadata["uid"]}
        environment = {
            "CNI_COMMAND": command,
            "CNI_CONTAINERID": self._metadata["uid"].replace("-", ""),
            "CNI_NETNS": self.namespace,
            "CNI_IFNAME": "eth0",
            "CNI_PATH": CNI_PROGRAMS,
            "CNI_ARGS": ";".join(["IgnoreUnknown=1", *(f"K8S_POD_{key}={value}" for key, value in pod.items())]),
        }
        result = {
            "cniVersion": chain["cniVersion"],
            "interfaces": [{"name": "eth0", "sandbox": self.namespace}],
            "ips": [{"interface": 0, "address": f"{self.address}/{NETWORK.prefixlen}", "gateway": str(GATEWAY)}],
        }
        for plugin in chain["plugins"][1:]:
            config = plugin | {"cniVersion": chain["cniVersion"], "name": chain["name"], "prevResult": result}
            done = subprocess.run(
                [*build_entry_command(NODE_ROOT), f"{CNI_PROGRAMS}/{plugin['type']}"],
                env=environment,
                input=json.dumps(config),
                capture_output=True,
                text=True,
                timeout=SETUP_TIMEOUT_SECONDS,
            )
            if done.returncode:
                raise CniError(f"{plugin['type']} {command} exited with {done.returncode}: {done.stdout}{done.stderr}")
            if command == "ADD":
                result = json.loads(done.stdout)

    def remove(self) -> None:
        def has_deleted() -> bool:
            """A runtime tries again too: a plugin may be removed after the configuration was read."""
            with contextlib.suppress(CniError):
                self.run_plugins("DEL")
                return True
            return False

        wait_until(f"the CNI plugins have removed pod {self._metadata['name']}", has_deleted)
        run_program("ip", "-batch", "-", input=f"link delete {self._name}\nnetns delete {self._name}")
