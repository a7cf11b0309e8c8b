//! `isthmus access`: who may call whom, for auditors and for the checks of a change. Goes by the code that the proxies go by.

mod called;
mod check;
mod exceptions;
mod page;
mod report;
#[cfg(test)]
mod testing;
mod words;

use std::{collections::BTreeMap, time::Duration};

use futures_util::{StreamExt, TryStreamExt, stream};
use mesh::{
    model::{Held, IdError, Object, ObjectId, Resource, Timestamp, Update, View},
    runtime::clock,
};
use proto::admin::v1::{ListEndpointsRequest, ListObjectsRequest, ListServicesRequest, TrafficRequest};

use super::{
    Context,
    top::gather::{gather, lately},
};
use crate::{
    args::AccessCommand,
    failure::{Exit, Failure, Outcome},
};

/// Services whose endpoints are asked for at a time.
const ASKED_AT_ONCE: usize = 16;

pub(super) async fn run(context: &Context, command: AccessCommand) -> Outcome {
    match command {
        AccessCommand::Test { files } => check::run(context, &files),
        AccessCommand::Report { html, last } => {
            let report = fetch(context, last).await?;
            if let Some(file) = html {
                let written = std::fs::write(&file, page::write(&report));
                written.map_err(|error| {
                    Failure::new(Exit::Failed, error).while_doing(format!("cannot write {}", file.display()))
                })?;
            }
            context.printer.show(&report, report::text)
        }
    }
}

/// Asks for everything that the report is made of.
async fn fetch(context: &Context, last: Duration) -> Outcome<report::Report> {
    let client = context.client().await?;
    let read = client.read();
    let objects = super::objects::list(&client, ListObjectsRequest::default()).await?;
    let services = ListServicesRequest {
        read,
        ..ListServicesRequest::default()
    };
    let services = client
        .call(|mut admin| async move { admin.list_services(services).await })
        .await?;
    let asking = services.services.into_iter().map(async |row| {
        let name = row
            .service
            .as_ref()
            .map(|service| format!("{}.{}", service.name, service.namespace));
        let asked = ListEndpointsRequest {
            read,
            service: name.unwrap_or_default(),
        };
        let endpoints = client
            .call(|mut admin| async move { admin.list_endpoints(asked).await })
            .await?;
        Ok::<_, Failure>((row, endpoints.endpoints))
    });
    let listed: Vec<_> = stream::iter(asking).buffered(ASKED_AT_ONCE).try_collect().await?;
    let region = objects.position.unwrap_or_default().region;
    let rows = objects.objects.into_iter().filter(|row| row.region == region);
    let parsed = rows.filter_map(|row| {
        let name = row.name?;
        let id = ObjectId::new(
            &name.kind,
            name.namespace.parse().ok()?,
            &name.name,
            region.parse().ok()?,
        );
        let object = Object {
            id: id.ok()?,
            body: row.body.into(),
            created_at: Timestamp(row.created_at_ms),
            generation: row.generation,
        };
        Some((object, Timestamp(row.changed_at_ms)))
    });
    let parsed: Vec<_> = parsed.collect();
    let changed: BTreeMap<_, _> = parsed.iter().map(|(object, at)| (object.id.clone(), *at)).collect();
    let view = view(&region, parsed.into_iter().map(|(object, _)| object))?;
    let asked = TrafficRequest {
        visitors: true,
        ..lately(last, "")
    };
    let traffic = gather(&client, asked).await?;
    Ok(report::make(&view, &changed, &listed, &traffic, clock::wall()))
}

/// A view of a region that holds these objects and nothing else.
pub(super) fn view(region: &str, objects: impl Iterator<Item = Object>) -> Outcome<View> {
    let region = region
        .parse()
        .map_err(|error: IdError| Failure::new(Exit::Failed, error))?;
    Ok(View::default().updated(Update {
        region,
        held: Held::default(),
        full: true,
        upserts: objects.map(Resource::Object).collect(),
        removed: Vec::new(),
        committed_at: None,
    }))
}
