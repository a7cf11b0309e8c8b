//! Commands, arguments, flags, their values and their environment variables, read from `--help`.

use crate::{IsthmusBinary, PublicInterfaceItems};

/// Lists commands and flags, such as `isthmus export --to`. Global flags are listed once, for `isthmus` itself.
pub(crate) fn list_cli_entries(binary: &IsthmusBinary) -> PublicInterfaceItems {
    let globals = ParsedHelp::for_command(binary, &[]).arguments;
    let (mut entries, mut pending) = (PublicInterfaceItems::new(), vec![Vec::new()]);
    while let Some(path) = pending.pop() {
        let help = ParsedHelp::for_command(binary, &path);
        let command = [&["isthmus".to_owned()], path.as_slice()].concat().join(" ");
        let own = help
            .arguments
            .iter()
            .filter(|one| path.is_empty() || !globals.contains(*one));
        entries.extend(own.map(|argument| format!("{command} {argument}")));
        entries.insert(command);
        pending.extend(
            help.subcommands
                .into_iter()
                .map(|name| [path.clone(), vec![name]].concat()),
        );
    }
    entries
}

#[derive(Default)]
pub(crate) struct ParsedHelp {
    pub(crate) subcommands: Vec<String>,
    arguments: PublicInterfaceItems,
}

impl ParsedHelp {
    fn for_command(binary: &IsthmusBinary, path: &[String]) -> Self {
        let output = binary.command().args(path).arg("-h").output().unwrap();
        assert!(output.status.success(), "{path:?} has no help");
        let text = String::from_utf8(output.stdout).unwrap();
        Self::parse(&text)
    }

    pub(crate) fn parse(text: &str) -> Self {
        let (mut help, mut heading, mut current, mut positionals) = (Self::default(), "", String::new(), 0);
        for line in text.lines().filter(|line| !line.is_empty()) {
            let item = line.trim_start();
            let first = item.split_whitespace().next().unwrap_or_default();
            let indent = line.len() - item.len();
            match (indent, heading) {
                (0, _) => heading = line,
                (2, "More Commands:") => {
                    let names = item.split_whitespace().skip(1).map(|name| name.replace(',', ""));
                    help.subcommands.extend(names);
                }
                (2, _) if heading.ends_with("Commands:") && first != "help" => help.subcommands.push(first.to_owned()),
                (2, "Arguments:") => {
                    positionals += 1;
                    current = format!("<argument {positionals}>");
                    help.arguments.insert(current.clone());
                }
                (2 | 6, _) if item.starts_with('-') => {
                    for flag in item.split([' ', ',']).filter(|word| !word.is_empty()) {
                        if !flag.starts_with('-') {
                            break;
                        }
                        flag.trim_end_matches('.').clone_into(&mut current);
                        help.arguments.insert(current.clone());
                    }
                }
                _ => {}
            }
            if let Some((name, _)) = extract_bracketed_text(item, "[env: ").and_then(|text| text.split_once('=')) {
                help.arguments.insert(format!("{current} env {name}"));
            }
            let values = extract_bracketed_text(item, "[possible values: ")
                .into_iter()
                .flat_map(|text| text.split(", "));
            help.arguments
                .extend(values.map(|value| format!("{current} value {value}")));
        }
        help
    }
}

/// The text between `opening` and the next `]`.
fn extract_bracketed_text<'a>(line: &'a str, opening: &str) -> Option<&'a str> {
    Some(line.split_once(opening)?.1.split_once(']')?.0)
}
