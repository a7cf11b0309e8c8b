//! The top-level help, with the commands grouped by task. Descriptions come from the clap definitions in `args`.

use clap::{Command, CommandFactory, builder::StyledStr};

use crate::args::Cli;

/// The title of each group, and its space-separated commands in the order shown. Every visible command is in exactly
/// one group.
pub(crate) const COMMAND_GROUPS: &[(&str, &str)] = &[
    ("Local", "demo up run ingress"),
    ("Kubernetes", "install check inject coredns kind"),
    ("Object", "apply get describe diff delete lint migrate history rollback"),
    ("Service", "services endpoints resolve rollout tenants"),
    ("Multi-Region", "peer export unexport exports what-if drill evacuate"),
    ("Monitoring", "status top slo events dashboard"),
    ("Troubleshooting", "doctor why tap trace"),
    ("Security", "token accounts operators revoke access ca trust-domains"),
    (
        "Daemon",
        "init registry gateway proxy controller shared-proxy egress-gateway cni capture reload drain",
    ),
    ("Other", "version completion"),
];

/// Clap cannot group subcommands, so the list is rendered here and passed as `before_help`.
pub(crate) fn build_grouped_command() -> Command {
    let command = Cli::command();
    let header = *command.get_styles().get_header();
    let template = format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{{before-help}}{header}Options:{header:#}\n{{options}}{{after-help}}"
    );
    let groups = render_command_groups(&command);
    command.before_help(groups).help_template(template)
}

/// Looks up the commands of one help group.
pub(crate) fn find_group_commands<'a>(root: &'a Command, names: &'a str) -> impl Iterator<Item = &'a Command> {
    names.split(' ').filter_map(|name| root.find_subcommand(name))
}

fn render_command_groups(root: &Command) -> StyledStr {
    let (header, literal) = (root.get_styles().get_header(), root.get_styles().get_literal());
    let names = root.get_subcommands().map(Command::get_name);
    let width = names.map(str::len).max().unwrap_or_default();
    let mut text = String::new();
    for (title, names) in COMMAND_GROUPS {
        text += &format!("{header}{title} Commands:{header:#}\n");
        for command in find_group_commands(root, names) {
            let about = command.get_about().map(ToString::to_string).unwrap_or_default();
            text += &format!("  {literal}{:width$}{literal:#}  {about}\n", command.get_name());
        }
        text.push('\n');
    }
    (text + "Run `isthmus help COMMAND` for the options of a command.").into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_visible_command_is_in_exactly_one_group() {
        let root = Cli::command();
        let visible = root.get_subcommands().filter(|command| !command.is_hide_set());
        let mut visible: Vec<&str> = visible.map(Command::get_name).collect();
        let mut grouped: Vec<&str> = COMMAND_GROUPS.iter().flat_map(|(_, names)| names.split(' ')).collect();
        visible.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, visible);
    }

    #[test]
    fn help_lists_each_command_once_and_keeps_the_options() {
        let help = build_grouped_command().render_help().to_string();
        assert_eq!(help.lines().filter(|line| line.starts_with("  doctor ")).count(), 1);
        for part in [
            "\nTroubleshooting Commands:\n  doctor ",
            "\nOptions:\n",
            "--in <REGION>",
        ] {
            assert!(help.contains(part), "{part:?} is not in:\n{help}");
        }
    }
}
