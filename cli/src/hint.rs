//! Adds the connection options of the current command to the commands in `next:` hints and warnings, so that a pasted
//! command reaches the same region. Changes no other line.

use std::path::Path;

use mesh::input::shell_quote;

use crate::args::{DEFAULT_CREDENTIALS, GlobalOptions};

const PROGRAM: &str = "isthmus ";

/// Commands that do not connect to an existing region.
const OFFLINE_COMMANDS: &[&str] = &[
    "capture", "cni", "demo", "drain", "gateway", "init", "install", "join", "kind", "lint", "proxy", "reload", "up",
];

/// Options that select a region. A `next:` hint that already has one is left unchanged.
const TARGET_OPTIONS: &[&str] = &["--in", "--context", "--registry", "--credentials", "--config"];

/// Words that mark a `next:` hint as meant for another region, as in "run isthmus doctor in us".
const OTHER_REGION_WORDS: &[&str] = &["in", "on", "there"];

/// The connection options of the current command, quoted for a shell.
#[derive(Clone, Debug, Default)]
pub(crate) struct HintConnectionFlags {
    /// The options followed by a space, or an empty string.
    options: String,
}

impl HintConnectionFlags {
    pub(crate) fn new(global: &GlobalOptions) -> Self {
        let has_credentials = global.credentials != Path::new(DEFAULT_CREDENTIALS);
        let registry = (!global.registry.is_empty()).then(|| global.registry.join(","));
        let credentials = has_credentials.then(|| global.credentials.display().to_string());
        let values = [
            ("--in", global.region.clone()),
            ("--context", global.context.clone()),
            ("--registry", registry),
            ("--credentials", credentials),
        ];
        let format = |(option, value): (&str, Option<String>)| Some(format!("{option} {} ", shell_quote(&value?)));
        let options = values.into_iter().filter_map(format).collect();
        Self { options }
    }

    /// Inserts the options directly after `isthmus`: a hint is a sentence, so the end of its command is not known.
    pub(crate) fn add_to_hints(&self, text: &str) -> String {
        let mut result = String::with_capacity(text.len());
        for line in text.split_inclusive('\n') {
            let command_openers: &[char] = if line.trim_start().starts_with("next: ") {
                &[' ', '`', '(']
            } else if line.starts_with("warning: ") || line.contains(": warning: ") {
                // A warning is prose, in which `isthmus` starts a command only after a backtick.
                &['`']
            } else {
                result.push_str(line);
                continue;
            };
            let mut rest = line;
            while let Some((before, after)) = rest.split_once(PROGRAM) {
                result.extend([before, PROGRAM]);
                if before.ends_with(command_openers) && targets_current_region(after) {
                    result.push_str(&self.options);
                }
                rest = after;
            }
            result.push_str(rest);
        }
        result
    }
}

/// Whether a hint's command is meant for the current region. `text` is what follows `isthmus` in the hint; only its
/// first clause is considered.
fn targets_current_region(text: &str) -> bool {
    let separators = [", ", "; ", ": ", ". ", PROGRAM];
    let end = separators.iter().filter_map(|separator| text.find(separator)).min();
    let words = text[..end.unwrap_or(text.len())].split_whitespace();
    let words: Vec<&str> = words.map(|word| word.trim_matches(['`', ')'])).collect();
    let names_target = |word| TARGET_OPTIONS.contains(word) || OTHER_REGION_WORDS.contains(word);
    match words.as_slice() {
        [] | ["registry", "init", ..] => false,
        [command, ..] if OFFLINE_COMMANDS.contains(command) => false,
        words => !words.iter().any(names_target),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::args::Cli;

    fn parse_hint_options(arguments: &[&str]) -> HintConnectionFlags {
        let cli = Cli::try_parse_from([&["isthmus", "doctor"], arguments].concat()).unwrap();
        HintConnectionFlags::new(&cli.global)
    }

    #[test]
    fn hints_carry_the_quoted_connection_options() {
        for (arguments, expected) in [
            (&[][..], "next: isthmus top"),
            (&["--in", "eu"], "next: isthmus --in eu top"),
            (&["--context", "my $lab"], "next: isthmus --context 'my $lab' top"),
            (
                &["--registry", "[::1]:1,b:2", "--credentials", "ada's"],
                r"next: isthmus --registry '[::1]:1,b:2' --credentials 'ada'\''s' top",
            ),
        ] {
            assert_eq!(
                parse_hint_options(arguments).add_to_hints("next: isthmus top"),
                expected
            );
        }
    }

    #[test]
    fn connection_options_are_added_to_each_command_in_a_hint() {
        let hint = "  next: run isthmus doctor in us; see `isthmus peer list`, then isthmus status\n";
        assert_eq!(
            parse_hint_options(&["--in", "eu"]).add_to_hints(hint),
            "  next: run isthmus doctor in us; see `isthmus --in eu peer list`, then isthmus --in eu status\n"
        );
    }

    #[test]
    fn other_lines_and_commands_for_other_targets_are_unchanged() {
        for text in [
            "note: isthmus status\n",
            "next: isthmus up --region eu",
            "next: isthmus registry --config FILE",
            "next: use the directory that `isthmus registry init` wrote",
            "next: isthmus status --in us",
            "next: run `isthmus peer remove` there too",
            "next: check /var/lib/isthmus for free space",
        ] {
            assert_eq!(parse_hint_options(&["--in", "eu"]).add_to_hints(text), text);
        }
    }

    #[test]
    fn options_before_the_command_are_accepted() {
        let cli = Cli::try_parse_from(["isthmus", "--in", "eu", "services", "remove", "pay.shop"]).unwrap();
        assert_eq!(cli.global.region.as_deref(), Some("eu"));
    }

    #[test]
    fn quoted_commands_in_warnings_carry_the_connection_options() {
        let flags = parse_hint_options(&["--in", "eu"]);
        for start in ["warning: ", "policy.yaml:7: warning: spec.rules: "] {
            assert_eq!(
                flags.add_to_hints(&format!(
                    "{start}isthmus denies it; run `isthmus peer same-mesh us`, or not"
                )),
                format!("{start}isthmus denies it; run `isthmus --in eu peer same-mesh us`, or not")
            );
        }
    }
}
