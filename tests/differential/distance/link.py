"""A long link inside one network namespace, made of a TUN device because not every kernel has netem.

A packet to FAR_ADDRESS comes back after the delay, with its source and destination addresses swapped. A server that
listens on NEAR_ADDRESS is thus reached over the link at FAR_ADDRESS, by the kernel's real TCP.
"""

import fcntl
import multiprocessing
import os
import select
import struct
import subprocess
import time
from collections import deque
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Self

NEAR_ADDRESS = "198.51.100.1"
FAR_ADDRESS = "198.51.100.2"
# Jumbo frames, so that the relay is not the bottleneck.
MTU = 9000
# A rate-limited link drops a packet that would wait longer than this, like a router with a full buffer.
QUEUE_SECONDS_MAX = 0.2
TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x0001, 0x1000


@dataclass
class Direction:
    """Packets in flight with their arrival times, and the time at which the rate limit lets the next one start."""

    packets: deque[tuple[float, bytes]] = field(default_factory=deque)
    free_at: float = 0.0

    def send(self, packet: bytes, now: float, delay: float, bits_per_second: float) -> None:
        start = max(now, self.free_at)
        if start - now <= QUEUE_SECONDS_MAX:
            self.free_at = start + (8 * len(packet) / bits_per_second if bits_per_second else 0)
            self.packets.append((self.free_at + delay, packet))


class Link:
    """Relays packets in a process of its own. `server_ports` tell the two directions apart."""

    def __init__(self, round_trip: float, server_ports: Collection[int]) -> None:
        self._delay = round_trip / 2
        self._server_ports = server_ports
        self._rate = multiprocessing.RawValue("d", 0.0)
        self._device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
        self._process = multiprocessing.get_context("fork").Process(target=self._relay, daemon=True)

    def __enter__(self) -> Self:
        fcntl.ioctl(self._device, TUNSETIFF, struct.pack("16sH22x", b"far", IFF_TUN | IFF_NO_PI))
        commands = f"address add {NEAR_ADDRESS}/24 dev far\nlink set far mtu {MTU} txqueuelen 10000 up"
        subprocess.run(["ip", "-batch", "-"], input=commands, text=True, check=True)
        self._process.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self._process.join()
        os.close(self._device)

    def limit_rate(self, bits_per_second: float) -> None:
        """Applies to each direction. 0 removes the limit."""
        self._rate.value = bits_per_second

    def _relay(self) -> None:
        up, down = Direction(), Direction()
        while True:
            due = [way.packets[0][0] for way in (up, down) if way.packets]
            timeout = max(0.0, min(due) - time.monotonic()) if due else None
            if select.select([self._device], [], [], timeout)[0]:
                packet = os.read(self._device, MTU)
                # Only IPv4 without options. Swapping the addresses leaves both checksums valid.
                if packet[0] == 0x45:
                    way = down if int.from_bytes(packet[20:22]) in self._server_ports else up
                    swapped = packet[:12] + packet[16:20] + packet[12:16] + packet[20:]
                    way.send(swapped, time.monotonic(), self._delay, self._rate.value)
            for way in (up, down):
                while way.packets and way.packets[0][0] <= time.monotonic():
                    os.write(self._device, way.packets.popleft()[1])
