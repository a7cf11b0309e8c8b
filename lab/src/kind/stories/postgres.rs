//! The story `postgres`: a primary behind a Service and a streaming replica, under STRICT.

use admin_client::failure::CliResult;

use crate::kind::{manifest::include_manifest, story::StoryRun};

const POSTGRES: &str = include_manifest!("postgres.yaml");
const NAMESPACE: &str = "lab-postgres";

pub(super) fn replicate(story: &StoryRun<'_>) -> CliResult {
    story.require_mutual_tls(NAMESPACE)?;
    let postgres = story.create_namespace(NAMESPACE, POSTGRES)?;
    postgres.wait_for_pods(&["postgres-0", "postgres-1", "client", "plain"])?;

    let write = "create table if not exists t as select 'written' as note; select note from t";
    postgres.wait_for_output("client", &build_query("postgres", write), "written")?;
    let refusal = format!("{} || echo refused", build_query("postgres", "select 1"));
    postgres.wait_for_output("plain", &refusal, "refused")?;
    story.verdict(
        true,
        "under STRICT, psql writes through a Service, and is refused without a sidecar",
    );

    let state = build_query("postgres", "select state from pg_stat_replication");
    postgres.wait_for_output("client", &state, "streaming")?;
    let read = "select note from t where pg_is_in_recovery()";
    postgres.wait_for_output("client", &build_query("postgres-1.members", read), "written")?;
    story.verdict(
        true,
        "a replica streams from the primary's headless name, and has the write",
    );
    Ok(())
}

/// The command line that runs `sql`, which must not contain double quotes.
fn build_query(host: &str, sql: &str) -> String {
    format!("/usr/lib/postgresql/*/bin/psql -XAtq --host {host} --username postgres --command \"{sql}\"")
}
