"""The one image that all containers use, and their root directories.

Everything is on a tmpfs over /run in the suite's mount namespace, so nothing is written to the machine or has to be
deleted. A container sees the machine's libraries, read-only, and copies of a few programs.
"""

import contextlib
import ctypes
import os
import shutil
import sys
from pathlib import Path

from differential.mesh import SetupError, run_program

STATE = Path("/run/kubelet")
IMAGE = STATE / "image"
# The root directory of the node, for `hostPath` volumes and CNI plugins.
NODE_ROOT = STATE / "node"
# The user of the Isthmus image.
IMAGE_USER = 65532
PROGRAMS = {"bin": ("redis-cli", "redis-server", "rm", "setpriv", "sh", "sleep", "touch"), "sbin": ("nft",)}

MS_RDONLY, MS_REMOUNT, MS_BIND, MS_REC, MS_SLAVE = 1, 32, 1 << 12, 1 << 14, 1 << 19
MNT_DETACH = 2
_libc = ctypes.CDLL(None, use_errno=True)


def mount(source: str | Path, target: Path, flags: int, kind: bytes | None = None) -> None:
    if _libc.mount(os.fsencode(source), os.fsencode(target), kind, ctypes.c_ulong(flags), None):
        raise SetupError(f"cannot mount {source} on {target}: {os.strerror(ctypes.get_errno())}")


def unmount(target: Path) -> None:
    _libc.umount2(os.fsencode(target), MNT_DETACH)


def bind(source: Path, target: Path, *, read_only: bool) -> None:
    if source.is_dir():
        target.mkdir(parents=True, exist_ok=True)
    else:
        target.parent.mkdir(parents=True, exist_ok=True)
        with contextlib.suppress(FileExistsError):
            os.mknod(target)
    mount(source, target, MS_BIND | MS_REC)
    # New mounts below the source appear here, but unmounting this does not remove them there.
    mount("none", target, MS_SLAVE | MS_REC)
    if read_only:
        make_read_only(target)


def make_read_only(target: Path) -> None:
    mount("none", target, MS_REMOUNT | MS_BIND | MS_RDONLY)


def build_entry_command(root: Path, network_namespace: str | None = None) -> list[str]:
    """Returns the words that run a command in `root`."""
    network = [f"--net={network_namespace}"] if network_namespace else []
    return [shutil.which("nsenter") or "nsenter", *network, f"--root={root}", f"--wd={root}"]


def build_image(isthmus: Path) -> None:
    os.umask(0o022)
    mount("tmpfs", Path("/run"), 0, b"tmpfs")
    for directory, programs in PROGRAMS.items():
        (IMAGE / directory).mkdir(parents=True)
        for program in programs:
            shutil.copy(shutil.which(program) or program, IMAGE / directory / program)
    shutil.copy(isthmus, IMAGE / "bin/isthmus")
    (IMAGE / "bin/isthmus").chmod(0o755)
    python = Path(sys.executable).resolve()
    if sys.base_prefix == "/usr":
        shutil.copy(python, IMAGE / "bin/python3")
    else:
        (IMAGE / "bin/python3").symlink_to(python)
    shutil.copytree(Path(__file__).parents[1] / "image", IMAGE / "share", copy_function=shutil.copyfile)
    (IMAGE / "share").chmod(0o755)
    # For HTTPS probes, which do not verify it.
    pem = IMAGE / "share/tls.pem"
    options = f"-x509 -newkey ed25519 -nodes -subj /CN=application -keyout {pem} -out {pem}"
    run_program("openssl", "req", *options.split())
    pem.chmod(0o644)
    for libraries in ("lib", "lib64"):
        if Path("/usr", libraries).exists():
            bind(Path("/usr", libraries), IMAGE / libraries, read_only=True)


def create_root(root: Path, files: dict[str, str]) -> None:
    """Mounts a writable root directory with the image and `files`. Unmounting it removes everything below.

    No file in it is opened for writing: another thread's child would inherit that, and `make_read_only` would fail.
    """
    root.mkdir(parents=True)
    mount("tmpfs", root, 0, b"tmpfs")
    bind(IMAGE, root / "usr", read_only=True)
    for name in ("bin", "sbin", "lib", "lib64"):
        (root / name).symlink_to(f"usr/{name}")
    for name in ("etc", "run", "tmp", "var"):
        (root / name).mkdir()
    (root / "tmp").chmod(0o1777)
    (root / "var/run").symlink_to("../run")
    bind(Path("/proc"), root / "proc", read_only=False)
    for device in ("dev/null", "dev/urandom"):
        bind(Path("/", device), root / device, read_only=False)
    if sys.base_prefix != "/usr":
        prefix = Path(sys.base_prefix).resolve()
        # A prefix such as /usr/local needs its mount point in the image.
        if prefix.is_relative_to("/usr"):
            (IMAGE / prefix.relative_to("/usr")).mkdir(parents=True, exist_ok=True)
        bind(prefix, root / prefix.relative_to("/"), read_only=True)
    for path, text in files.items():
        source = root.with_name(f"{root.name}.{Path(path).name}")
        source.write_text(text)
        bind(source, root / path, read_only=False)
