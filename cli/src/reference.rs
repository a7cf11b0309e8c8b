//! Generates the reference pages for commands and configuration, and fails when one is stale.
//! To rewrite them: `UPDATE_DOCS=1 cargo test -p cli --lib reference`.

use std::{collections::BTreeMap, env, fs, path::Path};

use clap::{Arg, Command, CommandFactory};

use crate::{
    args::Cli,
    help::{COMMAND_GROUPS, find_group_commands},
    render::join_items,
};

const UPDATE_COMMAND: &str = "UPDATE_DOCS=1 cargo test -p cli --lib reference";

const CONFIGURATION_INTRO: &str = "\
`isthmus init DAEMON` prints a commented TOML file with the keys below.
Pass it with `--config FILE`, and override a single key with `--set KEY=VALUE`. Unknown keys are rejected.

A value marked *(example)* is set in that file and must fit your installation. Any other value is the default, unless
the description says otherwise. A description may also cover the keys in the rows below it.
";

#[test]
fn commands_page_is_current() {
    assert_page_is_current("commands.md", &render_commands_page());
}

#[test]
fn configuration_page_is_current() {
    let mut page = render_page_header("Configuration", "the templates in `deploy/config`") + CONFIGURATION_INTRO;
    for daemon in ["registry", "gateway", "proxy", "ingress", "egress-gateway"] {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../deploy/config/{daemon}.toml"));
        page += &format!("\n## isthmus {daemon}\n");
        page += &render_template(&fs::read_to_string(path).unwrap());
    }
    assert_page_is_current("configuration.md", &page);
}

#[test]
fn template_becomes_one_table_per_section() {
    let template = "# Usage.\n\n# A <name>.\nid = \"a\"\n\n# Timers.\n# [[t]]\n# Two\n# lines, a = b.\n# idle = 1\n";
    let head = "| Key | Value | Description |\n|---|---|---|\n";
    assert_eq!(
        render_template(template),
        format!(
            "\n{head}| `id` | `\"a\"` *(example)* | A \\<name>. |\n\
             \n### `[[t]]`\n\nTimers.\n\n{head}| `idle` | `1` | Two lines, a = b. |\n"
        )
    );
}

fn assert_page_is_current(name: &str, page: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../docs/reference")
        .join(name);
    if env::var_os("UPDATE_DOCS").is_some() {
        fs::write(&path, page).unwrap();
    }
    let is_current = fs::read_to_string(&path).is_ok_and(|stored| stored == page);
    assert!(is_current, "docs/reference/{name} is stale; run {UPDATE_COMMAND}");
}

fn render_page_header(title: &str, source: &str) -> String {
    format!("# {title}\n\n<!-- Generated from {source}. Do not edit; run: {UPDATE_COMMAND} -->\n\n")
}

fn render_commands_page() -> String {
    let mut root = Cli::command().disable_help_subcommand(true);
    root.build();
    let mut page = render_page_header("Commands", "the definitions in `cli/src/args.rs`");
    page += "`isthmus help COMMAND` prints the same text.\n\n| Group | Commands |\n|---|---|\n";
    for (title, names) in COMMAND_GROUPS {
        let links: Vec<_> = names
            .split(' ')
            .map(|name| format!("[{name}](#isthmus-{name})"))
            .collect();
        page += &format!("| {title} | {} |\n", links.join(", "));
    }
    page += "\n## Global options\n";
    let mut described = DescribedOptions::new();
    page += &render_arguments("isthmus", root.get_arguments(), &mut described);
    let exit_codes = root.get_after_help().unwrap().to_string();
    page += &format!("\n```text\n{}\n```\n", exit_codes.trim_end());
    for (title, names) in COMMAND_GROUPS {
        page += &format!("\n## {title} commands\n");
        for command in find_group_commands(&root, names) {
            page += &render_command("isthmus", &root, command, &mut described);
        }
    }
    page
}

/// For each option with its description, the first command that has it.
type DescribedOptions = BTreeMap<String, String>;

/// A section for the command, followed by one for each of its subcommands.
fn render_command(parent: &str, above: &Command, command: &Command, described: &mut DescribedOptions) -> String {
    let path = format!("{parent} {}", command.get_name());
    let about = command.get_long_about().or(command.get_about());
    let about = escape_markdown(&about.map(ToString::to_string).unwrap_or_default());
    let usage = command.clone().render_usage().to_string();
    let usage: Vec<_> = usage.trim_start_matches("Usage:").lines().map(str::trim).collect();
    let mut text = format!("\n### {path}\n\n{about}\n");
    if usage != [format!("{path} [OPTIONS]")] {
        text += &format!("\n`{}`\n", usage.join("` or `"));
    }
    // A global option stands under the command that declares it.
    let is_inherited =
        |argument: &Arg| argument.is_global_set() && above.get_arguments().any(|other| other == argument);
    let arguments = command.get_arguments().filter(|argument| !is_inherited(argument));
    text += &render_arguments(&path, arguments, described);
    for subcommand in command.get_subcommands().filter(|command| !command.is_hide_set()) {
        text += &render_command(&path, command, subcommand, described);
    }
    text
}

/// Lists the arguments. Several options that an earlier command also has become one link to it.
fn render_arguments<'a>(
    path: &str,
    arguments: impl Iterator<Item = &'a Arg>,
    described: &mut DescribedOptions,
) -> String {
    let is_built_in = |argument: &Arg| matches!(argument.get_short(), Some('h' | 'V'));
    let mut items = Vec::new();
    for argument in arguments.filter(|argument| !argument.is_hide_set() && !is_built_in(argument)) {
        let short = argument.get_short().map(|short| format!("-{short}, "));
        let description = describe_argument(argument).replace('\n', " ");
        let line = format!("* `{}{argument}`: {description}\n", short.unwrap_or_default());
        let first = described.entry(line.clone()).or_insert_with(|| path.to_owned());
        let earlier = (first != path && !argument.is_positional()).then(|| first.clone());
        items.push((
            earlier,
            format!("`--{}`", argument.get_long().unwrap_or_default()),
            line,
        ));
    }
    let mut text = String::from(if items.is_empty() { "" } else { "\n" });
    for run in items.chunk_by(|(one, ..), (other, ..)| one == other) {
        if let [(Some(earlier), ..), _, ..] = run {
            let names = join_items(run.iter().map(|(_, name, _)| name), ", ");
            text += &format!("* {names}: as for [{earlier}](#{})\n", earlier.replace(' ', "-"));
        } else {
            text.extend(run.iter().map(|(.., line)| line.as_str()));
        }
    }
    text
}

fn describe_argument(argument: &Arg) -> String {
    let help = argument.get_long_help().or(argument.get_help());
    let mut text = escape_markdown(&help.map(ToString::to_string).unwrap_or_default());
    if argument.get_action().takes_values() {
        let values = argument.get_possible_values();
        let values = values.iter().filter(|value| !value.is_hide_set());
        let values: Vec<_> = values.map(|value| format!("`{}`", value.get_name())).collect();
        if !values.is_empty() {
            text += &format!(" [values: {}]", values.join(", "));
        }
        let default = argument.get_default_values().first();
        if let Some(default) = default.filter(|value| !value.is_empty() && !argument.is_hide_default_value_set()) {
            text += &format!(" [default: `{}`]", default.to_string_lossy());
        }
    }
    if let Some(name) = argument.get_env() {
        text += &format!(" [env: `{}`]", name.to_string_lossy());
    }
    text
}

/// A comment describes the section or key below it. The template's first paragraph, about the file itself, is skipped.
fn render_template(template: &str) -> String {
    let (mut text, mut comments, mut in_table) = (String::new(), Vec::<&str>::new(), false);
    for line in template.lines().skip_while(|line| !line.is_empty()) {
        let content = line.trim_start_matches('#').trim();
        let is_key = |key: &str| key.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_'));
        let description = escape_markdown(&comments.join(" "));
        if content.starts_with('[') && content.ends_with(']') && !content.contains(' ') {
            text += &format!("\n### `{content}`\n");
            if !description.is_empty() {
                text += &format!("\n{description}\n");
            }
            in_table = false;
        } else if let Some((key, value)) = content.split_once(" = ").filter(|(key, _)| is_key(key)) {
            if !in_table {
                text += "\n| Key | Value | Description |\n|---|---|---|\n";
            }
            let note = if line.starts_with('#') { "" } else { " *(example)*" };
            text += &render_table_row(&[&format!("`{key}`"), &format!("`{value}`{note}"), &description]);
            in_table = true;
        } else {
            comments.extend(Some(content).filter(|content| !content.is_empty()));
            continue;
        }
        comments.clear();
    }
    text
}

fn render_table_row(cells: &[&str]) -> String {
    let cells: Vec<_> = cells
        .iter()
        .map(|cell| cell.replace('|', "\\|").replace('\n', " "))
        .collect();
    format!("| {} |\n", cells.join(" | "))
}

/// Outside code spans, Markdown would read `<name>` as HTML and `*` as emphasis.
fn escape_markdown(text: &str) -> String {
    let parts = text.split('`').enumerate().map(|(index, part)| match index % 2 {
        0 => part.replace('<', "\\<").replace('*', "\\*"),
        _ => part.to_owned(),
    });
    parts.collect::<Vec<_>>().join("`")
}
