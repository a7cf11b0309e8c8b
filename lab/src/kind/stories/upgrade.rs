//! Stories that upgrade the clusters under traffic. `isthmus kind up` must have installed an older image.

use admin_client::failure::{CliError, CliResult};

use crate::kind::{
    command::sleep_seconds,
    image::{ensure_isthmus_image, load_image},
    load::UNTIL_POD_ENDS,
    settings::InstallSettings,
    story::StoryRun,
};

fn read_installed_image(story: &StoryRun<'_>) -> CliResult<String> {
    let system = story.here().system();
    system.read_field("deployment/isthmus-gateway", ".spec.template.spec.containers[0].image")
}

fn load_new_image(story: &StoryRun<'_>) -> CliResult {
    let options = &story.here().options;
    ensure_isthmus_image(options)?;
    story
        .clusters
        .iter()
        .try_for_each(|one| load_image(one, &options.image))
}

pub(super) fn apply_new_manifests(story: &StoryRun<'_>) -> CliResult {
    let (before, image) = (read_installed_image(story)?, &story.here().options.image);
    if before == *image {
        story.skip(&format!("the clusters run {image} already"));
        return Ok(());
    }
    if story.here().read_settings()?.chart.is_some() {
        return Err(CliError::failed(format!(
            "Helm installed {before}; upgrade it with isthmus kind test helm --chart DIR"
        )));
    }
    load_new_image(story)?;
    let mut load = story.start_load(story.here().web(), "orders.shop", 200)?;
    for cluster in story.clusters {
        cluster.reinstall(&cluster.read_settings()?)?;
    }
    story.there().shop().roll("orders")?;
    story.expect_no_new_failures(&format!("from {before} to {image}"), &mut load)
}

/// Runs `helm upgrade` while the old sidecars keep running, then replaces the servers' sidecars, then the client's.
pub(super) fn upgrade_with_helm(story: &StoryRun<'_>) -> CliResult {
    const SERVICES: [&str; 2] = ["pay.shop", "orders.shop"];
    let here = story.here();
    if here.read_settings()?.chart.is_none() {
        return Err(CliError::failed(
            "Helm did not install these clusters; create them with isthmus kind up --chart OLD_DIR --image OLD",
        ));
    }
    let (before, image) = (read_installed_image(story)?, &here.options.image);
    load_new_image(story)?;

    let web = here.web();
    let loads = SERVICES.iter().map(|service| web.start(service, 100, UNTIL_POD_ENDS));
    let mut loads = loads.collect::<CliResult<Vec<_>>>()?;
    let mut judge = |what: &str| -> CliResult {
        for (service, load) in SERVICES.iter().zip(&mut loads) {
            story.expect_no_failures(&format!("{what}; {here} calls {service}"), &load.take_report()?);
        }
        Ok(())
    };
    let upgraded = upgrade_releases(story)
        .and_then(|()| judge(&format!("from {before} to {image}, with the old sidecars")))
        .and_then(|()| restart_servers(story))
        .and_then(|()| judge("the servers get new sidecars"))
        .and_then(|()| roll_back_a_change(story))
        .and_then(|()| judge("a change is rolled back"));
    // This also ends the loads after an error.
    let replaced = web.replace_pod();
    upgraded.and(replaced)?;
    for service in SERVICES {
        let what = format!("the client has a new sidecar; {here} calls {service}");
        story.expect_no_failures(&what, &web.call(service, 100, 3)?);
    }
    Ok(())
}

fn upgrade_releases(story: &StoryRun<'_>) -> CliResult {
    for cluster in story.clusters {
        let settings = InstallSettings {
            chart: story.chart.map(Into::into),
            ..cluster.read_settings()?
        };
        cluster.reinstall(&settings)?;
        cluster.store_settings(&settings)?;
    }
    // The old sidecars need time to attach to the new registries and act on their updates.
    sleep_seconds(10);
    Ok(())
}

/// Stays within the new release: the upgrade has raised the feature level, which older registries refuse.
fn roll_back_a_change(story: &StoryRun<'_>) -> CliResult {
    let there = story.there();
    there.reinstall(&there.read_settings()?.with_value("podAnnotations.lab=changed"))?;
    there.helm("rollback isthmus").run()?;
    there.system().wait_for_rollouts()?;
    there.system().wait_for_terminating_pods()
}

fn restart_servers(story: &StoryRun<'_>) -> CliResult {
    let (here, there) = (story.here().shop(), story.there().shop());
    here.roll("pay")?;
    there.roll("orders")
}
