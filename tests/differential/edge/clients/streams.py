"""Holds the streams of several clients open while something changes."""

import contextlib
from collections.abc import Callable, Sequence

from differential.edge.clients.compare import expect_no_differences
from differential.edge.clients.feed import Feed
from differential.edge.clients.target import TIMEOUT_SECONDS, Client, Stream
from differential.mesh import SetupError, wait_until


class OpenStreams:
    def __init__(self, feed: Feed, clients: Sequence[Client]) -> None:
        self._feed, self._clients = feed, clients
        for client in clients:
            client.open_streams()
        self._expect("at the start", "open", lambda _, stream: stream.received > 0)

    def read(self) -> dict[str, Stream]:
        return {
            f"{client.name} to {client.target}: {name}": stream
            for client in self._clients
            for name, stream in client.read_streams().items()
        }

    def expect_flowing(self, when: str) -> None:
        before = self.read()
        self._feed.send(b"next")
        self._expect(when, "open", lambda name, stream: stream.received > before[name].received)

    def expect_completion(self, when: str) -> None:
        self.expect_flowing(when)
        self._feed.finish()
        self._expect(when, "complete")

    def expect_cut(self, when: str) -> None:
        """A stream that was cut must not look complete."""
        self._expect(when, "cut")

    def _expect(self, when: str, state: str, has_data: Callable[[str, Stream], bool] = lambda *_: False) -> None:
        def read_states() -> dict[str, str]:
            return {
                name: stream.state if stream.state != "open" or has_data(name, stream) else "open and silent"
                for name, stream in self.read().items()
            }

        # After a timeout, the differences name the streams.
        with contextlib.suppress(SetupError):
            wait_until(when, lambda: "open and silent" not in read_states().values(), TIMEOUT_SECONDS)
        wrong = {name: actual for name, actual in read_states().items() if actual != state}
        expect_no_differences(f"{name} {when}: expected {state}, got {actual}" for name, actual in wrong.items())
