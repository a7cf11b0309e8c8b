//! One call that both clients make, and the verdict on what they reached. Deterministic, no I/O.

use std::collections::BTreeSet;

/// What `client.py` prints for a request or lookup that fails.
pub(super) const FAILED: &str = "failed";

#[derive(Clone, Debug)]
pub(super) struct Comparison {
    feature: &'static str,
    /// `PROTOCOL,HOST,PORT`, where the protocol is `http`, `tcp`, `udp` or `dns`.
    call: String,
    /// The pods that must respond, or for a lookup the addresses.
    expected: BTreeSet<String>,
    /// Each client must reach exactly one of the expected pods, not necessarily the same.
    is_sticky: bool,
}

impl Comparison {
    pub(super) fn new(feature: &'static str, call: &str, expected: &[impl AsRef<str>]) -> Self {
        Self {
            feature,
            call: call.to_owned(),
            expected: expected.iter().map(|name| name.as_ref().to_owned()).collect(),
            is_sticky: false,
        }
    }

    pub(super) fn sticky(mut self) -> Self {
        self.is_sticky = true;
        self
    }

    /// The argument for `client.py`. With twelve requests per pod, random balancing rarely misses one.
    pub(super) fn to_argument(&self) -> String {
        format!("{},{}", self.call, 12 * self.expected.len().max(2))
    }

    /// Takes each client's line from `client.py`. Returns whether both are as expected, and the text of the verdict.
    pub(super) fn judge(&self, with_sidecar: &str, without: &str) -> (bool, String) {
        let is_expected = |line: &str| {
            let names = line.split_whitespace().take_while(|word| *word != "#");
            let reached: BTreeSet<_> = names.map(str::to_owned).collect();
            match self.is_sticky {
                true => reached.len() == 1 && reached.is_subset(&self.expected),
                false => reached == self.expected,
            }
        };
        let expected: Vec<_> = self.expected.iter().map(String::as_str).collect();
        let (feature, call, expected) = (self.feature, &self.call, expected.join(" "));
        let expected = format!("{}{expected}", if self.is_sticky { "one of " } else { "" });
        if is_expected(with_sidecar) && is_expected(without) {
            return (true, format!("{feature}: both clients get {expected}"));
        }
        let text = format!("{feature} ({call}): expected {expected}; with a sidecar {with_sidecar}; without {without}");
        (false, text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn judge(comparison: &Comparison, output: &str) -> (bool, String) {
        let (with_sidecar, without) = output.split_once('\n').unwrap();
        comparison.judge(with_sidecar, without)
    }

    #[test]
    fn both_clients_must_reach_exactly_the_expected_pods() {
        let comparison = Comparison::new("ClusterIP", "http,web,80", &["b", "a"]);
        assert_eq!(comparison.to_argument(), "http,web,80,24");
        assert!(judge(&comparison, "a b\nb a").0);
        for output in ["a\na", "a b\na", "a b failed\na b"] {
            assert!(!judge(&comparison, output).0, "{output}");
        }
        assert_eq!(
            judge(&comparison, "a\na b").1,
            "ClusterIP (http,web,80): expected a b; with a sidecar a; without a b"
        );
    }

    #[test]
    fn cause_of_a_failure_is_not_compared() {
        let comparison = Comparison::new("no pod is ready", "http,web,80", &[FAILED]);
        assert!(judge(&comparison, "failed # status 503\nfailed # refused").0);
    }

    #[test]
    fn sticky_clients_each_reach_one_pod() {
        let comparison = Comparison::new("affinity", "http,web,80", &["a", "b"]).sticky();
        assert!(judge(&comparison, "a\nb").0);
        for output in ["a b\na", "failed\nfailed"] {
            assert!(!judge(&comparison, output).0, "{output}");
        }
    }
}
