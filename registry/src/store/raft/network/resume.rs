//! Keeps a large append in flight across openraft's retries.
//!
//! openraft cancels each append after one heartbeat interval and sends it again from the start. An entry that takes longer to transfer
//! would never arrive, and would block every entry and heartbeat behind it.

use std::{future::pending, time::Duration};

use futures_util::{FutureExt, future::BoxFuture};
use openraft::{
    RaftNetwork,
    network::{Backoff, RPCOption},
    raft::{AppendEntriesResponse, VoteRequest},
};
use tokio::sync::Mutex;

use crate::store::{
    codec::encoded_len,
    raft::type_config::{
        AppendRequest, AppendResult, InstallSnapshotResult, InstallSnapshotRpcRequest, LogId, TypeConfig, Vote,
        VoteResult,
    },
};

/// Size from which a retried Raft append waits for its first attempt. Smaller appends are cheap to send again.
const RESUME_BYTES_MIN: usize = 256 * 1024;
/// Base timeout for sending a large Raft append; one second is added for each MiB.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

/// Sends Raft appends to one node. A retry of a large append waits for the attempt in flight instead of sending it
/// again.
pub(crate) struct ResumableAppendClient<L> {
    link: L,
    /// Never locked: the mutex only makes the future `Sync`, which openraft requires.
    transfer: Mutex<Option<InFlightAppend>>,
}

/// A large append in flight.
struct InFlightAppend {
    vote: Vote,
    previous: Option<LogId>,
    last: LogId,
    response: BoxFuture<'static, AppendResult>,
}

impl<L> ResumableAppendClient<L> {
    pub(super) fn new(link: L) -> Self {
        Self {
            link,
            transfer: Mutex::new(None),
        }
    }
}

impl InFlightAppend {
    fn is_prefix_of(&self, request: &AppendRequest) -> bool {
        (self.vote, self.previous) == (request.vote, request.prev_log_id)
            && request.entries.iter().any(|entry| entry.log_id == self.last)
    }
}

impl<L: RaftNetwork<TypeConfig> + Clone> RaftNetwork<TypeConfig> for ResumableAppendClient<L> {
    async fn append_entries(&mut self, request: AppendRequest, option: RPCOption) -> AppendResult {
        let Some(last) = request.entries.last().map(|entry| entry.log_id) else {
            return self.link.append_entries(request, option).await;
        };
        let slot = self.transfer.get_mut();
        let heartbeat = AppendRequest {
            entries: Vec::new(),
            ..request
        };
        let transfer = match slot.take().filter(|transfer| transfer.is_prefix_of(&request)) {
            Some(transfer) => slot.insert(transfer),
            None => {
                let bytes = encoded_len(&request.entries).unwrap_or(0);
                if bytes < RESUME_BYTES_MIN {
                    return self.link.append_entries(request, option).await;
                }
                let timeout = TRANSFER_TIMEOUT + Duration::from_secs(bytes as u64 >> 20);
                let mut link = self.link.clone();
                slot.insert(InFlightAppend {
                    vote: request.vote,
                    previous: request.prev_log_id,
                    last,
                    response: async move { link.append_entries(request, RPCOption::new(timeout)).await }.boxed(),
                })
            }
        };
        // Without heartbeats the follower would start an election during the transfer. Heartbeat responses are ignored.
        let heartbeat = self.link.append_entries(heartbeat, option);
        let heartbeat = heartbeat.then(|_| pending::<AppendResult>());
        let response = tokio::select! {
            biased; // a finished append needs no more heartbeats
            response = &mut transfer.response => response,
            never = heartbeat => never,
        };
        let sent = transfer.last;
        *slot = None;
        match response {
            Ok(AppendEntriesResponse::Success) if sent != last => Ok(AppendEntriesResponse::PartialSuccess(Some(sent))),
            response => response,
        }
    }

    async fn install_snapshot(
        &mut self,
        request: InstallSnapshotRpcRequest,
        option: RPCOption,
    ) -> InstallSnapshotResult {
        self.link.install_snapshot(request, option).await
    }

    async fn vote(&mut self, request: VoteRequest<u64>, option: RPCOption) -> VoteResult {
        self.link.vote(request, option).await
    }

    fn backoff(&self) -> Backoff {
        self.link.backoff()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    };

    use openraft::{CommittedLeaderId, EntryPayload};

    use super::*;
    use crate::store::{
        catalog::{CommandBatch, testing::change_object_command},
        raft::type_config::RaftEntry,
    };

    const HEARTBEAT: Duration = Duration::from_millis(100);

    /// A fake link on which an append with entries takes 450 ms.
    #[derive(Clone, Default)]
    struct SlowLink {
        appends: Arc<AtomicUsize>,
        heartbeats: Arc<AtomicUsize>,
    }

    impl RaftNetwork<TypeConfig> for SlowLink {
        async fn append_entries(&mut self, request: AppendRequest, _: RPCOption) -> AppendResult {
            if request.entries.is_empty() {
                self.heartbeats.fetch_add(1, Ordering::Relaxed);
            } else {
                self.appends.fetch_add(1, Ordering::Relaxed);
                tokio::time::sleep(Duration::from_millis(450)).await;
            }
            Ok(AppendEntriesResponse::Success)
        }

        async fn install_snapshot(&mut self, _: InstallSnapshotRpcRequest, _: RPCOption) -> InstallSnapshotResult {
            pending().await
        }

        async fn vote(&mut self, _: VoteRequest<u64>, _: RPCOption) -> VoteResult {
            pending().await
        }
    }

    fn build_log_id(term: u64, index: u64) -> LogId {
        LogId::new(CommittedLeaderId::new(term, 1), index)
    }

    /// Makes one append attempt with a timeout, as openraft does. Returns `None` on timeout.
    async fn attempt_append(
        link: &mut ResumableAppendClient<SlowLink>,
        term: u64,
        entries: u64,
    ) -> Option<AppendEntriesResponse<u64>> {
        let entry = |index| RaftEntry {
            log_id: build_log_id(term, index),
            payload: EntryPayload::Normal(Arc::new(CommandBatch {
                commands: vec![change_object_command("pay", Some(&"x".repeat(RESUME_BYTES_MIN)))],
                ..CommandBatch::default()
            })),
        };
        let request = AppendRequest {
            vote: Vote::new_committed(term, 1),
            prev_log_id: None,
            entries: (1..=entries).map(entry).collect(),
            leader_commit: None,
        };
        let response = link.append_entries(request, RPCOption::new(HEARTBEAT));
        Some(tokio::time::timeout(HEARTBEAT, response).await.ok()?.unwrap())
    }

    #[tokio::test(start_paused = true)]
    async fn large_append_is_sent_once_and_only_its_entries_are_acknowledged() {
        let slow = SlowLink::default();
        let mut link = ResumableAppendClient::new(slow.clone());
        for _ in 0..4 {
            assert_eq!(attempt_append(&mut link, 1, 1).await, None);
        }
        let partial = AppendEntriesResponse::PartialSuccess(Some(build_log_id(1, 1)));
        assert_eq!(attempt_append(&mut link, 1, 2).await, Some(partial));
        assert_eq!(slow.appends.load(Ordering::Relaxed), 1);
        assert_eq!(slow.heartbeats.load(Ordering::Relaxed), 5);
    }

    #[tokio::test(start_paused = true)]
    async fn append_of_another_term_does_not_get_the_earlier_response() {
        let slow = SlowLink::default();
        let mut link = ResumableAppendClient::new(slow.clone());
        assert_eq!(attempt_append(&mut link, 1, 1).await, None);
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(attempt_append(&mut link, 2, 1).await, None);
        assert_eq!(slow.appends.load(Ordering::Relaxed), 2);
    }
}
