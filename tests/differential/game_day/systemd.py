"""Runs a unit as systemd would: its commands, user, directories, restart policy, notifications and stored sockets.

Of the sandbox, only the user, the capabilities and the umask apply. In place of a cgroup, each unit on a machine has
its own user.
"""

import contextlib
import ctypes
import fcntl
import os
import select
import shlex
import signal
import socket
import threading
import time
from collections import defaultdict
from pathlib import Path

from differential.game_day.machine import Machine, send_signal, switch_user
from differential.mesh import SETUP_TIMEOUT_SECONDS, Process, SetupError

_libc = ctypes.CDLL(None, use_errno=True)


def open_pidfd(pid: int) -> int:
    """Like `os.pidfd_open`, which is missing from builds of Python for old kernels, such as conda-forge's."""
    fd: int = _libc.pidfd_open(pid, 0)
    if fd < 0:
        raise OSError(ctypes.get_errno(), f"cannot open process {pid}")
    return fd


class Unit:
    def __init__(self, machine: Machine, text: str, log: Path, environment: dict[str, str]) -> None:
        self.machine, self.log = machine, log
        self.main_pid = 0
        self._environment = machine.environment | environment
        self._settings: dict[str, list[str]] = defaultdict(list)
        self.add_settings(text)

        self._is_started, self._is_stopping = threading.Event(), threading.Event()
        self._supervisor = threading.Thread()
        # The file descriptor store, with each one's name.
        self._store: dict[int, str] = {}

    def add_settings(self, text: str) -> None:
        """Reads a unit file or a drop-in."""
        for line in text.splitlines():
            key, _, value = line.strip().partition("=")
            self._settings[key] = [*self._settings[key], value] if value else []

    @property
    def is_active(self) -> bool:
        return self._is_started.is_set()

    def find_processes(self) -> list[int]:
        return self.machine.find_processes(self._get("User"))

    def start(self, *arguments: str) -> None:
        """Does not wait. `arguments` are added to ExecStart."""
        if not self._supervisor.is_alive():
            self._is_stopping.clear()
            self._supervisor = threading.Thread(target=self._supervise, args=[shlex.join(arguments)], daemon=True)
            self._supervisor.start()

    def stop(self) -> None:
        self.stop_for_restart()
        self.power_off()

    def stop_for_restart(self) -> None:
        """Keeps the stored sockets open."""
        self._is_stopping.set()
        if self._supervisor.is_alive():
            only_main = self._get("KillMode") == "mixed" and self.main_pid
            pids = [only_main] if only_main else self.find_processes()
            send_signal(pids, signal.Signals[self._get("KillSignal", "SIGTERM")])
            self._supervisor.join(self._get_seconds("TimeoutStopSec", 90))
        self._kill()

    def power_off(self) -> None:
        self._kill()
        while self._store:
            os.close(self._store.popitem()[0])

    def reload(self) -> None:
        self._run_commands("ExecReload")

    def _kill(self) -> None:
        self._is_stopping.set()
        while self._supervisor.is_alive():
            send_signal(self.find_processes(), signal.SIGKILL)
            self._supervisor.join(0.1)

    def _get(self, key: str, default: str = "") -> str:
        return (self._settings[key] or [default])[-1]

    def _get_seconds(self, key: str, default: float) -> float:
        return float(self._get(key, str(default)).removesuffix("s"))

    def _spawn(self, line: str, stored: dict[int, str] | None = None) -> Process:
        user = [] if "+" in line[:2] else switch_user(self._get("User"), self._get("AmbientCapabilities"))
        command = shlex.split(line.lstrip("+-").replace("$MAINPID", str(self.main_pid)).replace("$$", "$"))
        variables = [f"{name}={value}" for name, value in self._environment.items()]
        variables += [word for line in self._settings["Environment"] for word in shlex.split(line)]
        variables += [f"MAINPID={self.main_pid}"] if self.main_pid else []

        script = f'umask {self._get("UMask", "0022")}; exec env -i "$@"'
        if stored:
            variables += [f"LISTEN_FDS={len(stored)}", f"LISTEN_FDNAMES={':'.join(stored.values())}"]
            moves = " ".join(f"{number}<&{fd}-" for number, fd in enumerate(stored, 3))
            script = f'set -- LISTEN_PID=$$ "$@"; {script} {moves}'
        shell = [*self.machine.enter, *user, "/bin/bash", "-c", script, "-"]
        # As under systemd. Linux also shares CPU between sessions, so a busy host delays the deployment less.
        return Process(self.log, *shell, *variables, *command, pass_fds=list(stored or ()), start_new_session=True)

    def _run_commands(self, key: str) -> None:
        for line in self._settings[key]:
            process = self._spawn(line)
            if process.wait(SETUP_TIMEOUT_SECONDS) and "-" not in line[:2]:
                raise SetupError(f"{self.log.stem}: {key}={line} failed:\n{self.log.read_text()[-1000:]}")

    def _supervise(self, arguments: str) -> None:
        starts: list[float] = []
        while True:
            now = time.monotonic()
            starts = [start for start in starts if now - start < self._get_seconds("StartLimitIntervalSec", 10)]
            if len(starts) >= int(self._get("StartLimitBurst", "5")):
                return
            starts.append(now)

            try:
                has_failed = self._run_once(arguments) not in (0, -signal.SIGTERM, -signal.SIGHUP, -signal.SIGINT)
            except SetupError:
                has_failed = True
            self._is_started.clear()
            self.main_pid = 0
            send_signal(self.find_processes(), signal.SIGKILL)

            restarts = {"always": True, "on-failure": has_failed, "no": False}[self._get("Restart", "no")]
            if not restarts or self._is_stopping.wait(self._get_seconds("RestartSec", 0.1)):
                return

    def _run_once(self, arguments: str) -> int:
        """Returns the exit code of the last main process."""
        user = self._get("User")
        for kind, parent in (("State", "/var/lib"), ("Runtime", "/run")):
            for name in self._get(f"{kind}Directory").split():
                mode = self._get(f"{kind}DirectoryMode", "0755")
                self.machine.run("install", "-d", "-o", user, "-g", user, "-m", mode, f"{parent}/{name}")
        self._run_commands("ExecStartPre")

        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notifications:
            path = self.machine.path(f"/run/{user}.notify")
            path.unlink(missing_ok=True)
            notifications.bind(str(path))
            path.chmod(0o666)
            notifies = self._get("Type").startswith("notify")
            if notifies or self._get("NotifyAccess") or self._get("FileDescriptorStoreMax"):
                self._environment["NOTIFY_SOCKET"] = f"/run/{path.name}"

            first = self._spawn(f"{self._get('ExecStart')} {arguments}", self._store)
            self.main_pid = first.pid
            if not notifies:
                self._is_started.set()
            self._follow_main_process(notifications)

        if self.main_pid == first.pid:
            return first.wait()
        # The suite is the init process of its PID namespace, so it inherits a successor once the predecessor is gone.
        with contextlib.suppress(ChildProcessError):
            return os.waitstatus_to_exitcode(os.waitpid(self.main_pid, 0)[1])
        return 1

    def _follow_main_process(self, notifications: socket.socket) -> None:
        with contextlib.suppress(ProcessLookupError):
            while True:
                main, poller = open_pidfd(self.main_pid), select.poll()
                for fd in (main, notifications.fileno()):
                    poller.register(fd, select.POLLIN)
                readable = dict(poller.poll())
                os.close(main)
                if notifications.fileno() not in readable:
                    return
                message, fds, _, _ = socket.recv_fds(notifications, 4096, 253)
                self._notify(dict(line.partition("=")[::2] for line in message.decode().splitlines()), fds)

    def _notify(self, fields: dict[str, str], fds: list[int]) -> None:
        self.main_pid = int(fields.get("MAINPID", self.main_pid))
        if "READY" in fields:
            self._is_started.set()

        name = fields.get("FDNAME", "stored")
        for fd in [fd for fd in self._store if "FDSTOREREMOVE" in fields and self._store[fd] == name]:
            del self._store[fd]
            os.close(fd)
        for fd in fds:
            has_room = len(self._store) < int(self._get("FileDescriptorStoreMax", "0"))
            if "FDSTORE" in fields and has_room and not any(os.path.sameopenfile(fd, it) for it in self._store):
                # Above the numbers that it is moved to.
                self._store[fcntl.fcntl(fd, fcntl.F_DUPFD_CLOEXEC, 100)] = name
            os.close(fd)
