//! The text of `drill list` and `drill history`.

use mesh::{codes::EVACUATION_KIND, rules::drill::describe_drill, runtime::clock};
use proto::admin::v1 as pb;

use super::report::measure_held_ms;
use crate::render::{TextTable, format_millis, format_utc, non_empty_or};

pub(super) fn render_running(list: &pb::DrillList) -> String {
    let (now, own) = (clock::wall().0, list.position.as_ref().map(|position| &position.region));
    let mut table = TextTable::new("DRILL | REGION | PERCENT | WHAT | RUN BY | ENDS IN | REASON");
    for drill in &list.drills {
        let mut left = format_millis(u64::try_from(drill.ends_at_ms - now).unwrap_or(0));
        if drill.kind == EVACUATION_KIND {
            "until undone".clone_into(&mut left);
        } else if drill.lease_ms == 0 && own != Some(&drill.origin) {
            // For a drill that another region runs, only the end of the current lease is known.
            left.insert_str(0, "more than ");
        }
        // Older registries have only evacuations, and do not describe them.
        let what = non_empty_or(&drill.summary, non_empty_or(&drill.kind, "evacuate"));
        let percent = match drill.percent {
            0 => String::new(),
            percent => percent.to_string(),
        };
        table.add_row(&[
            &drill.id,
            &drill.region,
            &percent,
            &what,
            &drill.origin,
            &left,
            &drill.reason,
        ]);
    }
    table.render_or("no drills running")
}

/// The peer region that runs a drill. `None` for this region's drills, and for evacuations, which have no report.
pub(super) fn find_peer_origin<'a>(list: &'a pb::DrillList, id: &str) -> Option<&'a str> {
    let drill = list
        .drills
        .iter()
        .find(|it| it.id == id && it.kind != EVACUATION_KIND)?;
    let is_peer = !drill.origin.is_empty() && drill.origin != list.position.as_ref()?.region;
    is_peer.then_some(&drill.origin)
}

pub(super) fn render_history(list: &pb::DrillRunList) -> String {
    let mut runs = TextTable::new("DRILL | STARTED (UTC) | LASTED | WHAT | OUTCOME | VERDICT");
    for run in &list.runs {
        runs.add_row(&[
            &run.id,
            &format_utc(run.started_at_ms),
            &format_millis(measure_held_ms(run)),
            &run.spec.as_ref().map(describe_drill).unwrap_or_default(),
            &run.outcome,
            &run.verdict.as_ref().map_or("", |verdict| &verdict.text),
        ]);
    }
    let mut proofs = TextTable::new("REGION | LAST PROVEN (UTC) | DRILL");
    for proof in &list.proofs {
        let when = match proof.proven_at_ms {
            0 if list
                .runs
                .iter()
                .any(|run| run.outcome == mesh::traffic::verdict::FAILED) =>
            {
                "never, or failed since".to_owned()
            }
            0 => "never".to_owned(),
            at => format_utc(at),
        };
        proofs.add_row(&[&proof.region, &when, &proof.drill]);
    }
    let runs = runs.render_or("no drill has run in this region\n");
    let note = "only a drill run in a region proves it; for a peer, run `isthmus drill history` there";
    format!("{runs}\n{}\n{note}", proofs.render_or("").trim_end())
}

#[cfg(test)]
mod tests {
    use super::{super::testing::build_failed_run, *};

    #[test]
    fn list_shows_exact_bounded_and_unlimited_remaining_time() {
        let render = |kind: &str, origin: &str| {
            let drill = pb::Drill {
                kind: kind.into(),
                origin: origin.into(),
                ends_at_ms: 5,
                ..pb::Drill::default()
            };
            let position = pb::Position {
                region: "eu".into(),
                ..pb::Position::default()
            };
            render_running(&pb::DrillList {
                position: Some(position),
                drills: vec![drill],
            })
        };
        assert!(render("fault", "eu").contains("  0ms"));
        assert!(render("fault", "us").contains("more than 0ms"));
        assert!(render("evacuation", "us").contains("until undone"));
    }

    #[test]
    fn only_a_peers_drill_is_referred_to_its_region() {
        let mut list = pb::DrillList::default();
        list.position.get_or_insert_default().region = "eu".into();
        list.drills.extend(["eu", "us"].map(|origin| pb::Drill {
            id: format!("of-{origin}"),
            origin: origin.into(),
            ..pb::Drill::default()
        }));
        let origins = ["of-eu", "of-us", "other"].map(|id| find_peer_origin(&list, id));
        assert_eq!(origins, [None, Some("us"), None]);
    }

    #[test]
    fn history_names_regions_that_were_never_proven() {
        let proof = pb::RegionProof {
            region: "eu".into(),
            ..pb::RegionProof::default()
        };
        let text = render_history(&pb::DrillRunList {
            runs: vec![build_failed_run()],
            proofs: vec![proof],
        });
        assert!(
            text.contains("FAILED   pay.shop violated") && text.contains("eu      never"),
            "{text}"
        );
    }
}
