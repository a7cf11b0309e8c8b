"""Counts the cases that exercise each field."""

import textwrap
from collections import Counter
from collections.abc import Iterator

from differential.envoy.compare import Comparison

# Fields whose content is the user's own names and values.
OPAQUE_FIELDS = (
    *("set", "add", "labels", "matchLabels", "sourceLabels", "httpCookie", "uriRegexRewrite", "allowOrigins"),
    *("fromHeaders", "outputClaimToHeaders", "match", "token_bucket", "filter_enabled", "filter_enforced", "entries"),
    *("response_headers_to_add", "header_value_match", "request_headers", "generic_key", "remote_address"),
)
# Fields that only wrap the ones that the reference lists.
WRAPPERS = (
    *("configPatches", "patch", "value", "typed_config", "typed_per_filter_config"),
    "envoy.filters.http.local_ratelimit",
)
IGNORED_FIELDS = ("@type", "type_url", "stat_prefix")


def _list_fields(value: object, path: str) -> Iterator[str]:
    if isinstance(value, list) and value:
        for item in value:
            yield from _list_fields(item, path)
    elif not isinstance(value, dict) or not value or path.rpartition(".")[2] in OPAQUE_FIELDS:
        yield path
        yield from (f"{path}({name})" for name in ("%REQ", "%RESP", "%%") if name in str(value))
    elif path.endswith(".when"):
        yield from (f"{path}.{name}" for name in [value["key"].partition("[")[0], *value.keys() - {"key"}])
    else:
        for name, item in value.items():
            if name not in IGNORED_FIELDS:
                yield from _list_fields(item, path if name in WRAPPERS else f"{path}.{name}")


def _list_exercised(comparison: Comparison) -> Iterator[str]:
    """Routes count the rule that Envoy took and the matches that it tried. Other objects count all their fields."""
    for item in comparison.scenario.objects:
        spec = {name: value for name, value in item["spec"].items() if name not in ("http", "tcp", "tls")}
        if spec:
            yield from _list_fields(spec, item["kind"])
        yield from (f"{item['kind']}.{name}" for name in item["metadata"].get("annotations", {}))
        if any(host.startswith("*") for host in spec.get("hosts", [])):
            yield "VirtualService.hosts(wildcard)"
    rule = comparison.decision.rule
    path = f"VirtualService.{rule.get('section', 'http')}"
    if rule and "default" not in rule:
        yield from _list_fields({name: rule[name] for name in rule.keys() - {"match", "section"}}, path)
    yield from (f"{path}.match.{name}" for match in comparison.decision.matches for name in match)


class Coverage:
    def __init__(self) -> None:
        self._fields: Counter[str] = Counter()
        self._statuses: dict[str, Counter[int]] = {}

    def count(self, comparison: Comparison) -> None:
        self._fields.update(set(_list_exercised(comparison)))
        self._statuses.setdefault(comparison.scenario.topic, Counter())[comparison.envoy.status] += 1

    def report(self) -> None:
        by_kind: dict[str, list[str]] = {}
        for path, count in sorted(self._fields.items()):
            kind, _, name = path.partition(".")
            by_kind.setdefault(kind, []).append(f"{name}={count}")
        print("cases per field")
        for kind, counts in by_kind.items():
            text = f"  {kind}: {' '.join(counts)}"
            print(textwrap.fill(text, 160, subsequent_indent="    ", break_on_hyphens=False))
        print("cases per status from Envoy (0: connection closed)")
        for topic, statuses in sorted(self._statuses.items()):
            print(f"  {topic}: {' '.join(f'{status}={count}' for status, count in sorted(statuses.items()))}")
