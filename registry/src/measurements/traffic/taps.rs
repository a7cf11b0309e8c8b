//! Operator taps on the requests of this node's proxies. A tap expires a few seconds after its last poll. Proxies
//! receive taps over their lease streams, and matching requests are buffered here until the next poll.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use mesh::{model::WorkloadId, runtime::clock, traffic::sight};
use parking_lot::Mutex;
use proto::{admin::v1::TapReply, registry::v1 as pb};
use tokio::{sync::watch, time::Instant};
use tracing::debug;

use crate::error::RegistryApiError;

/// How long a tap lives after its last poll.
const TAP_TTL: Duration = Duration::from_secs(10);
/// How long returned requests are returned again, in case the polling node timed out.
const REDELIVERY_WINDOW: Duration = Duration::from_secs(3);
/// A tap not polled for this long may be evicted for a new one.
const IDLE: Duration = Duration::from_secs(3);
/// Maximum concurrent taps, in total and per peer region.
const TAPS_MAX: usize = 16;
const TAPS_PER_PEER: usize = 4;
/// Maximum buffered requests per tap, and per proxy so that no proxy crowds out the others.
const BUFFERED_MAX: usize = 1_000;
const BUFFERED_PER_PROXY: usize = 200;

#[derive(Default)]
pub(crate) struct ActiveTaps {
    /// This lock is never held across an await.
    open: Mutex<BTreeMap<u64, TapSession>>,
    tap_updates: watch::Sender<pb::Taps>,
}

struct TapSession {
    tap: pb::Tap,
    /// The region that opened the tap; empty for the local region.
    peer: String,
    expires_at: Instant,
    /// When the tap was last sent to proxies.
    broadcast_at: Instant,
    /// Number of the first broadcast that included this tap.
    number: u64,
    acknowledged_by: BTreeSet<WorkloadId>,
    /// Requests reported by each proxy since the last poll.
    reported_by: BTreeMap<WorkloadId, usize>,
    found: VecDeque<BufferedTapRecord>,
    dropped: u64,
}

/// A tapped request, and when it was first returned to the poller.
struct BufferedTapRecord {
    sighting: pb::Sighting,
    delivered_at: Option<Instant>,
}

impl ActiveTaps {
    /// Watches the set of taps that a lease stream must send to its proxy.
    pub(crate) fn subscribe(&self) -> watch::Receiver<pb::Taps> {
        let mut orders = self.tap_updates.subscribe();
        let is_open = self.open.lock().values().any(|open| open.expires_at > clock::now());
        if is_open {
            orders.mark_changed();
        }
        orders
    }

    /// Creates or renews a tap and returns its buffered requests. `peer` is the requesting region, empty for this one.
    /// Fails if the tap limit is reached.
    pub(crate) fn poll_tap(&self, tap: pb::Tap, peer: &str) -> Result<TapReply, RegistryApiError> {
        let (now, proxies) = (clock::now(), self.tap_updates.receiver_count() as u64);
        let mut taps = self.open.lock();
        taps.retain(|_, open| open.expires_at > now);
        if let Some(open) = taps.get_mut(&tap.id) {
            open.reported_by.clear();
            let is_recent = |at| now.saturating_duration_since(at) < REDELIVERY_WINDOW;
            open.found.retain(|held| held.delivered_at.is_none_or(is_recent));
            let sightings = open.found.iter_mut().map(|held| {
                held.delivered_at.get_or_insert(now);
                held.sighting.clone()
            });
            let found = TapReply {
                sightings: sightings.collect(),
                left_out: std::mem::take(&mut open.dropped),
                proxies,
                heard: open.acknowledged_by.len() as u64,
                ..TapReply::default()
            };
            open.expires_at = now + TAP_TTL;
            if now.saturating_duration_since(open.broadcast_at) > TAP_TTL / 2 {
                open.broadcast_at = now;
                self.broadcast_taps(&taps);
            }
            return Ok(found);
        }
        // Clients do not close taps; they just stop polling. Evict an idle one if needed.
        if taps.len() >= TAPS_MAX
            && let Some((&idle, open)) = taps.iter().min_by_key(|(_, open)| open.expires_at)
            && open.expires_at < now + TAP_TTL - IDLE
        {
            taps.remove(&idle);
        }
        let theirs = taps.values().filter(|open| open.peer == peer).count();
        let bound = if peer.is_empty() { TAPS_MAX } else { TAPS_PER_PEER };
        if taps.len() >= TAPS_MAX || theirs >= bound {
            return Err(RegistryApiError::Busy {
                what: "request taps",
                bound,
                wait: TAP_TTL,
            });
        }
        let open = TapSession {
            expires_at: now + TAP_TTL,
            broadcast_at: now,
            number: self.tap_updates.borrow().number + 1,
            acknowledged_by: BTreeSet::new(),
            reported_by: BTreeMap::new(),
            found: VecDeque::new(),
            dropped: 0,
            peer: peer.to_owned(),
            tap,
        };
        taps.insert(open.tap.id, open);
        self.broadcast_taps(&taps);
        Ok(TapReply {
            proxies,
            ..TapReply::default()
        })
    }

    fn broadcast_taps(&self, taps: &BTreeMap<u64, TapSession>) {
        self.tap_updates.send_modify(|order| {
            order.number += 1;
            order.taps = taps.values().map(|open| open.tap.clone()).collect();
            // Proxies drop the tap after this time, but active taps are sent to them again before then.
            order.for_ms = 2 * TAP_TTL.as_millis() as u32;
        });
    }

    /// Buffers the tapped requests that a proxy reported.
    pub(crate) fn record_tapped_requests(&self, proxy: &WorkloadId, report: &pb::Sightings) {
        let mut taps = self.open.lock();
        for open in taps.values_mut() {
            if report.number >= open.number {
                open.acknowledged_by.insert(proxy.clone());
            }
            open.dropped += report.left_out;
        }
        for seen in &report.sightings {
            if let Err(error) = sight::validate_tapped_request(seen) {
                debug!(%proxy, %error, "ignoring an invalid tap result");
                continue;
            }
            for id in &seen.taps {
                let Some(open) = taps.get_mut(id) else { continue };
                let report = open.reported_by.entry(proxy.clone()).or_default();
                if *report == BUFFERED_PER_PROXY {
                    open.dropped += 1;
                    continue;
                }
                *report += 1;
                if open.found.len() == BUFFERED_MAX {
                    let oldest = (0..BUFFERED_MAX).min_by_key(|at| open.found[*at].sighting.at_ms);
                    open.found.swap_remove_back(oldest.unwrap_or(0));
                    open.dropped += 1;
                }
                let sighting = pb::Sighting {
                    taps: Vec::new(),
                    proxy: proxy.to_string(),
                    id: fastrand::u64(1..),
                    ..seen.clone()
                };
                open.found.push_back(BufferedTapRecord {
                    sighting,
                    delivered_at: None,
                });
            }
        }
    }
}

/// Waits for the next tap update for a proxy. Never completes if `taps` is `None`.
pub(crate) async fn next_tap_update(taps: &mut Option<watch::Receiver<pb::Taps>>) -> pb::Taps {
    if let Some(taps) = taps
        && taps.changed().await.is_ok()
    {
        return taps.borrow_and_update().clone();
    }
    std::future::pending().await
}

#[cfg(test)]
mod tests {
    use super::*;

    fn build_test_tap(id: u64) -> pb::Tap {
        pb::Tap {
            id,
            ..pb::Tap::default()
        }
    }

    fn sample_tapped_request(taps: &[u64], path: &str) -> pb::Sighting {
        pb::Sighting {
            taps: taps.to_vec(),
            path: path.to_owned(),
            ..pb::Sighting::default()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn poll_returns_only_that_taps_requests() {
        let (taps, proxy) = (ActiveTaps::default(), WorkloadId::parse("web-1").unwrap());
        let mut orders = taps.subscribe();
        assert!(!orders.has_changed().unwrap(), "no taps are active");
        assert_eq!(taps.poll_tap(build_test_tap(1), "").unwrap().proxies, 1);
        taps.poll_tap(build_test_tap(2), "").unwrap();
        let order = orders.borrow_and_update().clone();
        assert_eq!((order.number, order.taps.len()), (2, 2));
        taps.record_tapped_requests(
            &proxy,
            &pb::Sightings {
                number: 1,
                sightings: vec![
                    sample_tapped_request(&[1, 7], "/a"),
                    sample_tapped_request(&[1, 2], "/b"),
                    sample_tapped_request(&[2], "/\u{7}"),
                ],
                left_out: 3,
            },
        );
        let one = taps.poll_tap(build_test_tap(1), "").unwrap();
        let paths: Vec<_> = one.sightings.iter().map(|seen| seen.path.as_str()).collect();
        assert_eq!((paths, one.left_out, one.heard), (vec!["/a", "/b"], 3, 1));
        let two = taps.poll_tap(build_test_tap(2), "").unwrap();
        assert_eq!(
            (two.sightings.len(), two.heard),
            (1, 0),
            "the proxy has not acknowledged the second tap"
        );
        assert_eq!(two.sightings[0].proxy, "web-1");
        let again = taps.poll_tap(build_test_tap(1), "").unwrap();
        assert_eq!(again.sightings, one.sightings, "the answer may have been lost");
        tokio::time::advance(REDELIVERY_WINDOW).await;
        assert!(taps.poll_tap(build_test_tap(1), "").unwrap().sightings.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn taps_and_their_buffers_are_bounded() {
        let taps = ActiveTaps::default();
        for id in 0..TAPS_MAX as u64 {
            taps.poll_tap(build_test_tap(id), "").unwrap();
        }
        assert!(matches!(
            taps.poll_tap(build_test_tap(99), ""),
            Err(RegistryApiError::Busy { .. })
        ));
        for at in 0..=BUFFERED_MAX {
            let proxy = WorkloadId::parse(&format!("web-{}", at % 9)).unwrap();
            let sightings = vec![sample_tapped_request(&[0], "/")];
            taps.record_tapped_requests(
                &proxy,
                &pb::Sightings {
                    sightings,
                    ..pb::Sightings::default()
                },
            );
        }
        let found = taps.poll_tap(build_test_tap(0), "").unwrap();
        assert_eq!((found.sightings.len(), found.left_out), (BUFFERED_MAX, 1));
        let proxy = WorkloadId::parse("web-0").unwrap();
        let told = pb::Sightings {
            sightings: vec![sample_tapped_request(&[0], "/"); BUFFERED_MAX],
            ..pb::Sightings::default()
        };
        tokio::time::advance(REDELIVERY_WINDOW).await;
        assert!(taps.poll_tap(build_test_tap(0), "").unwrap().sightings.is_empty());
        taps.record_tapped_requests(&proxy, &told);
        assert_eq!(
            taps.poll_tap(build_test_tap(0), "").unwrap().sightings.len(),
            BUFFERED_PER_PROXY
        );
    }

    #[tokio::test(start_paused = true)]
    async fn taps_per_peer_are_limited() {
        let taps = ActiveTaps::default();
        for id in 0..TAPS_PER_PEER as u64 {
            taps.poll_tap(build_test_tap(id), "us").unwrap();
        }
        assert!(matches!(
            taps.poll_tap(build_test_tap(90), "us"),
            Err(RegistryApiError::Busy {
                bound: TAPS_PER_PEER,
                ..
            })
        ));
        taps.poll_tap(build_test_tap(0), "us").unwrap();
        taps.poll_tap(build_test_tap(91), "").unwrap();
    }
}
