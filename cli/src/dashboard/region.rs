//! The dashboard's connection to its region, and the doctor's findings, which are refreshed in the background.

use std::{sync::Arc, time::Duration};

use mesh::runtime::clock;
use tokio::sync::{Mutex, Notify, watch};

use crate::{
    args::GlobalOptions,
    cmd::{
        CommandContext,
        doctor::{self, DoctorResults},
        monitor::status,
    },
    connect::RegistryAdminClient,
    failure::{CliExitCode, CliResult},
};

/// Interval between doctor runs, each of which probes every port in the region.
const DOCTOR_INTERVAL: Duration = Duration::from_secs(15);
/// How long a doctor run counts as current: until the next one is overdue.
pub(super) const DOCTOR_VALID_MS: i64 = 25_000;

/// The results of one doctor run.
pub(super) struct DoctorRun {
    pub(super) results: DoctorResults,
    /// Wall-clock time, because the monotonic clock stops while a laptop sleeps.
    pub(super) finished_at_ms: i64,
}

impl DoctorRun {
    fn is_current(&self, now_ms: i64) -> bool {
        (0..=DOCTOR_VALID_MS).contains(&(now_ms - self.finished_at_ms))
    }
}

pub(super) struct DashboardRegionClient {
    pub(super) name: String,
    global: GlobalOptions,
    /// The registry connection. Locked while connecting, so that concurrent page requests share one.
    connection: Mutex<Option<Arc<RegionConnection>>>,
    doctor: watch::Sender<Option<Arc<DoctorRun>>>,
    viewed: Notify,
}

struct RegionConnection {
    context: CommandContext,
    client: RegistryAdminClient,
}

impl RegionConnection {
    async fn open(global: &GlobalOptions) -> CliResult<Self> {
        let context = CommandContext::new(global);
        let client = context.connect_client().await?;
        Ok(Self { context, client })
    }
}

impl DashboardRegionClient {
    pub(super) async fn open(global: &GlobalOptions) -> CliResult<Self> {
        // Use local reads, so pages work without a quorum.
        let global = GlobalOptions {
            local: true,
            ..global.clone()
        };
        let connection = RegionConnection::open(&global).await?;
        Ok(Self {
            name: status::fetch_region_name(&connection.client).await?,
            global,
            connection: Mutex::new(Some(Arc::new(connection))),
            doctor: watch::Sender::default(),
            viewed: Notify::new(),
        })
    }

    /// Runs a query against the region. A lost connection is reopened by the next query.
    pub(super) async fn with_client<R, F>(&self, query: impl FnOnce(RegistryAdminClient) -> F) -> CliResult<R>
    where
        F: Future<Output = CliResult<R>>,
    {
        self.with_connection(|connection| query(connection.client.clone()))
            .await
    }

    async fn with_connection<R, F>(&self, query: impl FnOnce(Arc<RegionConnection>) -> F) -> CliResult<R>
    where
        F: Future<Output = CliResult<R>>,
    {
        let connection = {
            let mut held = self.connection.lock().await;
            match held.as_ref() {
                Some(connection) => Arc::clone(connection),
                None => Arc::clone(held.insert(Arc::new(RegionConnection::open(&self.global).await?))),
            }
        };
        let result = Box::pin(query(Arc::clone(&connection))).await;
        if matches!(&result, Err(failure) if failure.exit == CliExitCode::Unreachable) {
            let mut held = self.connection.lock().await;
            // Discard only the connection that failed: another page request may have opened a new one meanwhile.
            held.take_if(|held| Arc::ptr_eq(held, &connection));
        }
        result
    }

    /// The latest doctor run, unless it is left from an earlier visit. Also requests a refresh.
    pub(super) fn current_doctor_run(&self) -> Option<Arc<DoctorRun>> {
        self.viewed.notify_one();
        self.doctor
            .borrow()
            .clone()
            .filter(|run| run.is_current(clock::wall().0))
    }

    /// Runs the doctor periodically while pages are being viewed.
    pub(super) async fn run_doctor_loop(&self) {
        loop {
            self.viewed.notified().await;
            let next = clock::now() + DOCTOR_INTERVAL;
            let query =
                |connection: Arc<RegionConnection>| async move { doctor::diagnose_region(&connection.context).await };
            // Ignore errors: the page reports an unreachable region itself.
            let run = self.with_connection(query).await.ok().map(|results| DoctorRun {
                results,
                finished_at_ms: clock::wall().0,
            });
            self.doctor.send_replace(run.map(Arc::new));
            tokio::time::sleep_until(next).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn findings_of_an_earlier_visit_are_not_shown() {
        let is_current = |age_ms: i64| {
            let run = DoctorRun {
                results: DoctorResults {
                    findings: Vec::new(),
                    certificates: Vec::new(),
                },
                finished_at_ms: 1_000_000,
            };
            run.is_current(1_000_000 + age_ms)
        };
        assert_eq!([0, 16_000, 60_000, -60_000].map(is_current), [true, true, false, false]);
    }
}
