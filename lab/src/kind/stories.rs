//! `isthmus kind test`: the list of stories, and which of them run.

mod control_plane;
mod drills;
mod failover;
mod ingress;
mod lookups;
mod nginx;
mod nodes;
mod peering;
mod pods;
mod postgres;
mod public_dns;
mod redis;
mod restore;
mod services;
mod single_writer;
mod traffic;
mod uninstall;
mod upgrade;

use std::{fs, path::Path};

use admin_client::failure::{CliError, CliResult};

use super::{
    KindLab,
    install::find_chart,
    junit::{Outcome, StoryResult, render_junit},
    story::StoryRun,
};

struct Story {
    name: &'static str,
    clusters_min: usize,
    run: fn(&StoryRun<'_>) -> CliResult,
}

impl Story {
    fn run_if_possible(&self, run: &StoryRun<'_>) -> CliResult {
        if run.clusters.len() >= self.clusters_min {
            return (self.run)(run);
        }
        let count = if self.clusters_min == 2 { "two" } else { "three" };
        run.skip(&format!("needs {count} regions"));
        Ok(())
    }
}

const fn story(name: &'static str, clusters_min: usize, run: fn(&StoryRun<'_>) -> CliResult) -> Story {
    Story {
        name,
        clusters_min,
        run,
    }
}

/// All stories in their default order. `.ci/run` reads the names from these lines.
const STORIES: &[Story] = &[
    story("upgrade", 2, upgrade::apply_new_manifests),
    story("local", 1, traffic::call_own_region),
    story("remote", 2, traffic::call_other_region),
    story("rolling", 2, traffic::update_servers),
    story("away", 2, traffic::lose_local_pods),
    story("bare", 2, traffic::call_without_sidecars),
    story("headless", 2, traffic::call_headless_service),
    story("lookups", 2, lookups::resolve_for_every_call),
    story("strict", 1, traffic::require_mutual_tls),
    story("fresh", 2, pods::add_pods),
    story("relabel", 1, pods::remove_pods_from_service),
    story("hung", 1, pods::stop_sidecar),
    story("services", 1, services::compare_clients),
    story("redis", 1, redis::fail_over),
    story("postgres", 1, postgres::replicate),
    story("writer", 2, single_writer::move_primary),
    story("nginx", 1, nginx::serve_as_ingress),
    story("ingress", 1, ingress::fail_over),
    story("dns", 2, public_dns::lead_user_to_healthy_region),
    story("saturated", 1, pods::update_on_saturated_node),
    story("drill", 2, drills::evacuate_region),
    story("guard", 2, drills::violate_guard),
    story("quota", 1, traffic::exceed_quota),
    story("rotate", 2, control_plane::rotate_root),
    story("restart", 2, control_plane::restart_everything),
    story("registry", 1, control_plane::delete_registry_pods),
    story("three", 1, control_plane::grow_and_shrink_registry),
    story("restore", 2, restore::lose_all_volumes),
    story("peer", 2, peering::peer_by_object),
    story("drain", 2, nodes::drain_node),
    story("node", 2, nodes::kill_node),
    story("reboot", 2, nodes::restart_cluster),
    story("silent", 3, failover::pause_serving_cluster),
    story("cut", 3, failover::cut_serving_cluster),
    story("dead", 3, failover::kill_serving_cluster),
    story("helm", 1, upgrade::upgrade_with_helm),
    story("uninstall", 1, uninstall::remove_isthmus),
];

/// The named stories, or without names the default ones.
fn select_stories(names: &[String]) -> CliResult<Vec<&'static Story>> {
    if names.is_empty() {
        let is_default = |story: &&Story| !matches!(story.name, "helm" | "uninstall");
        return Ok(STORIES.iter().filter(is_default).collect());
    }
    let mut selected = Vec::new();
    for name in names {
        selected.push(STORIES.iter().find(|story| story.name == name).ok_or_else(|| {
            let known: Vec<_> = STORIES.iter().map(|story| story.name).collect();
            CliError::usage(format!("unknown story {name}; choose from: {}", known.join(" ")))
        })?);
    }
    // No story can run after it.
    selected.sort_by_key(|story| story.name == "uninstall");
    selected.dedup_by(|one, other| one.name == "uninstall" && other.name == "uninstall");
    Ok(selected)
}

impl KindLab {
    /// Runs the named stories, or all but `helm` and `uninstall`. `chart` is the one that `helm` upgrades to. Fails at
    /// the end if a story failed.
    pub fn test(&self, names: &[String], chart: Option<&Path>) -> CliResult {
        let stories = select_stories(names)?;
        if stories.iter().any(|story| story.name == "helm") != chart.is_some() {
            return Err(CliError::usage(
                "the story helm and --chart need each other; run isthmus kind test helm --chart DIR",
            ));
        }
        let chart = chart.map(find_chart).transpose()?;
        let clusters = self.list_clusters()?;
        if clusters.is_empty() {
            return Err(CliError::failed("the stories need a cluster; run isthmus kind up"));
        }
        let needs_second = stories.iter().find(|story| story.clusters_min > 1);
        if let Some(story) = needs_second.filter(|_| clusters.len() == 1 && !names.is_empty()) {
            let name = story.name;
            let text = format!("the story {name} needs two clusters or more; run isthmus kind up");
            return Err(CliError::failed(text));
        }
        let mut results: Vec<_> = stories.iter().map(|story| StoryResult::pending(story.name)).collect();
        let mut version = clusters[0].read_version().unwrap_or_else(|_| "unknown".to_owned());
        // Replaces the report of an earlier run.
        self.write_report(&render_junit(&version, &results));
        for (index, story) in stories.iter().enumerate() {
            let run = StoryRun::new(story.name, &clusters, chart.as_deref());
            results[index] = run.execute(|run| story.run_if_possible(run), self.results.as_deref());
            // A story may upgrade Isthmus, or remove it.
            version = clusters[0].read_version().unwrap_or(version);
            // After each story, so that an interrupted run leaves its results.
            self.write_report(&render_junit(&version, &results));
        }
        self.conclude(&results)
    }

    fn write_report(&self, xml: &str) {
        if let Some(directory) = &self.results
            && let Err(error) = fs::create_dir_all(directory).and_then(|()| fs::write(directory.join("junit.xml"), xml))
        {
            let shown = directory.display();
            self.options.report(&format!(
                "warning cannot write to {shown}: {error}; choose another directory with --results"
            ));
        }
    }

    fn conclude(&self, results: &[StoryResult]) -> CliResult {
        let mut lines = Vec::new();
        for (outcome, heading) in [
            (Outcome::Failed, "failed stories"),
            (
                Outcome::TooSlow,
                "the machine was too slow for these stories; stop other work, and repeat",
            ),
        ] {
            let names: Vec<_> = results
                .iter()
                .filter(|it| it.outcome() == outcome)
                .map(|it| it.name)
                .collect();
            if !names.is_empty() {
                lines.push(format!("{heading}: {}", names.join(" ")));
            }
        }
        if lines.is_empty() {
            return Ok(());
        }
        lines.extend(
            self.results
                .iter()
                .map(|directory| format!("see the logs and events in {}", directory.display())),
        );
        Err(CliError::failed(lines.join("\n")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn select_names(names: &[&str]) -> Vec<&'static str> {
        let names: Vec<_> = names.iter().map(|&name| name.to_owned()).collect();
        select_stories(&names).unwrap().iter().map(|story| story.name).collect()
    }

    #[test]
    fn helm_and_uninstall_run_only_when_named() {
        let default = select_names(&[]);
        let all = STORIES.iter().map(|story| story.name);
        let left_out: Vec<_> = all.filter(|name| !default.contains(name)).collect();
        assert_eq!(left_out, ["helm", "uninstall"]);
    }

    #[test]
    fn named_stories_keep_their_order_and_uninstall_runs_once_at_the_end() {
        assert_eq!(
            select_names(&["uninstall", "redis", "local", "local", "uninstall"]),
            ["redis", "local", "local", "uninstall"]
        );
    }
}
