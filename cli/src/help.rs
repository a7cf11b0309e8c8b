//! The top-level help, which describes the common commands and names the others by task.

use clap::{Command, CommandFactory, builder::StyledStr};

use crate::args::Cli;

/// In the order in which a new user needs them.
const COMMON_COMMANDS: &str = "demo up run install apply peer export status top why doctor drill";

/// The title of each group, and its space-separated commands in the order shown. Every visible command is in exactly
/// one group.
pub(crate) const COMMAND_GROUPS: &[(&str, &str)] = &[
    ("Local", "demo up run ingress"),
    (
        "Kubernetes",
        "install check inject coredns kind controller shared-proxy cni",
    ),
    ("Object", "apply get describe diff delete lint migrate history rollback"),
    ("Service", "services endpoints resolve rollout tenants"),
    (
        "Multi-Region",
        "peer export unexport exports what-if drill evacuate public-dns",
    ),
    ("Monitoring", "status top slo events dashboard"),
    ("Troubleshooting", "doctor why tap trace"),
    (
        "Security",
        "token accounts operators login revoke access ca trust-domains",
    ),
    (
        "Daemon",
        "init join registry gateway proxy egress-gateway capture reload hot-restart drain",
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
    let mut text = format!("{header}Common Commands:{header:#}\n");
    for command in find_group_commands(root, COMMON_COMMANDS) {
        let about = command.get_about().map(ToString::to_string).unwrap_or_default();
        let summary = about.split(['.', ':']).next().unwrap_or_default();
        text += &format!("  {literal}{:8}{literal:#} {summary}\n", command.get_name());
    }
    text += &format!("\n{header}More Commands:{header:#}\n");
    for (title, names) in COMMAND_GROUPS {
        let mut names: Vec<_> = names.split(' ').collect();
        names.retain(|name| COMMON_COMMANDS.split(' ').all(|common| common != *name));
        text += &format!("  {title:16} {literal}{}{literal:#}\n", names.join(", "));
    }
    (text + "\nRun `isthmus help COMMAND` for the description and options of a command.").into()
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
            "\nCommon Commands:\n  demo ",
            "\n  Troubleshooting  tap, trace\n",
            "\nOptions:\n",
            "--in <REGION>",
        ] {
            assert!(help.contains(part), "{part:?} is not in:\n{help}");
        }
    }

    #[test]
    fn help_describes_a_dozen_commands_and_fits_all_on_one_screen() {
        let root = Cli::command();
        assert_eq!(find_group_commands(&root, COMMON_COMMANDS).count(), 12);
        let text = render_command_groups(&root).to_string();
        assert!(
            text.lines().count() <= 30 && text.lines().all(|line| line.len() <= 120),
            "{text}"
        );
    }
}
