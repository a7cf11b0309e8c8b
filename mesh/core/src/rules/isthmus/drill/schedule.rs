//! DrillSchedule, an Isthmus kind that repeats a drill within allowed windows. Deterministic, no I/O.

use std::time::Duration;

use proto::admin::v1 as pb;

use super::{drill_length, read_drill_spec};
use crate::{
    model::Timestamp,
    rules::{ObjectMetadata, SpecField, access::is_root_namespace},
};

const DAYS: [&str; 7] = ["Mon", "Tue", "Wed", "Thu", "Fri", "Sat", "Sun"];
const WINDOWS_MAX: usize = 20;
const EVERY_MIN: Duration = Duration::from_secs(60);
const MINUTE_MS: i64 = 60_000;
const DAY_MS: i64 = 24 * 60 * MINUTE_MS;
const WEEK_MS: i64 = 7 * DAY_MS;
const UTC_OFFSET_MAX_MS: i64 = 14 * 60 * MINUTE_MS;
/// The Unix epoch was a Thursday.
const EPOCH_SINCE_MONDAY_MS: i64 = 3 * DAY_MS;

/// A parsed DrillSchedule.
#[derive(Clone, Debug, PartialEq)]
pub struct DrillScheduleSpec {
    /// The minimum time between the starts of two runs.
    pub every: Duration,
    pub drill: pb::DrillSpec,
    /// Empty allows any time.
    windows: Vec<WeeklyWindow>,
    utc_offset_ms: i64,
}

/// A period that recurs every week.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct WeeklyWindow {
    /// Since Monday 00:00, in the schedule's local time.
    start_ms: i64,
    length: Duration,
}

impl DrillScheduleSpec {
    /// The name of the kind.
    pub const KIND: &str = "DrillSchedule";

    /// Whether a run should start now, given when the last one started and when one was last skipped.
    #[must_use]
    pub fn is_due(&self, now: Timestamp, last_run: Option<Timestamp>, last_skip: Option<Timestamp>) -> bool {
        let has_passed = |last: Option<Timestamp>, wait| last.is_none_or(|last| now.since(last) >= wait);
        has_passed(last_run, self.every) && has_passed(last_skip, self.every / 10) && self.fits_window(now)
    }

    /// Whether a run that starts now would lie wholly within one window.
    fn fits_window(&self, now: Timestamp) -> bool {
        let since_monday = now.0.saturating_add(self.utc_offset_ms + EPOCH_SINCE_MONDAY_MS);
        let fits = |window: &WeeklyWindow| {
            let open_for = (since_monday - window.start_ms).rem_euclid(WEEK_MS);
            Duration::from_millis(open_for.unsigned_abs()) + drill_length(&self.drill) <= window.length
        };
        self.windows.is_empty() || self.windows.iter().any(fits)
    }
}

/// Parses a DrillSchedule, given the whole object.
pub(in crate::rules) fn read_drill_schedule(
    object: &SpecField<'_>,
    metadata: &ObjectMetadata,
) -> Option<DrillScheduleSpec> {
    if !is_root_namespace(&metadata.namespace) {
        let namespace = object.get("metadata").get("namespace");
        namespace.reject("is not a root namespace, but a drill affects the whole region; write isthmus-system");
    }
    let spec = object.get("spec");
    let drill = spec.get("drill").required().optional(read_drill_spec);
    let length = drill.as_ref().map_or(Duration::ZERO, drill_length);
    let interval = spec.get("every").required();
    let every = interval.duration();
    if every.is_some_and(|every| every < EVERY_MIN || every <= length) {
        interval.reject("must be at least 1m, and longer than the drill; write for example 168h for a week");
    }
    let listed = spec.get("windows");
    listed.reject_if_empty("is empty; add a window, or remove the key to allow any time");
    let items = listed.items_up_to(WINDOWS_MAX);
    let windows = items.iter().filter_map(|window| read_window(window, length));
    let windows = windows.flatten().collect();
    let utc_offset_ms = read_utc_offset(&spec.get("utcOffset")).unwrap_or(0);
    Some(DrillScheduleSpec {
        every: every?,
        drill: drill?,
        windows,
        utc_offset_ms,
    })
}

/// Reads a window as one period for each of its days. If `to` is before `from`, it ends on the next day.
fn read_window(window: &SpecField<'_>, drill_length: Duration) -> Option<Vec<WeeklyWindow>> {
    let listed = window.get("days");
    listed.reject_if_empty("is empty; add a day, or remove the key to allow every day");
    let mut days = listed.read_items(|day| day.one_of(&DAYS));
    if !listed.is_some() {
        days = DAYS.to_vec();
    }
    let [from, to] = ["from", "to"].map(|key| read_time_of_day(&window.get(key).required()));
    let (from, to) = (from?, to?);
    let length_ms = if to < from { to + DAY_MS - from } else { to - from };
    let length = Duration::from_millis(length_ms.unsigned_abs());
    if length <= drill_length {
        window
            .get("to")
            .reject("leaves no time for the drill; make the window longer than drill.for");
    }
    let numbers = (0..).zip(DAYS).filter(|(_, day)| days.contains(day));
    let periods = numbers.map(|(number, _): (i64, _)| WeeklyWindow {
        start_ms: number * DAY_MS + from,
        length,
    });
    Some(periods.collect())
}

fn read_time_of_day(field: &SpecField<'_>) -> Option<i64> {
    let text = field.text()?;
    parse_clock_ms(text)
        .or_else(|| field.reject_as_none(format!("{text:?} is not a time; write for example \"16:30\"")))
}

fn read_utc_offset(field: &SpecField<'_>) -> Option<i64> {
    let text = field.text()?;
    let offset = match text.split_at_checked(1) {
        Some(("+", rest)) => parse_clock_ms(rest),
        Some(("-", rest)) => parse_clock_ms(rest).map(|offset| -offset),
        _ => None,
    };
    let offset = offset.filter(|offset| offset.abs() <= UTC_OFFSET_MAX_MS);
    offset.or_else(|| field.reject_as_none(format!("{text:?} is not an offset; write for example \"+02:00\"")))
}

/// Parses `00:00` to `24:00` as milliseconds since midnight.
fn parse_clock_ms(text: &str) -> Option<i64> {
    let number = |digits: &str| {
        let is_valid = digits.len() == 2 && digits.bytes().all(|byte| byte.is_ascii_digit());
        digits.parse::<i64>().ok().filter(|_| is_valid)
    };
    let (hours, minutes) = text.split_once(':')?;
    let (hours, minutes) = (number(hours)?, number(minutes)?);
    Some((hours * 60 + minutes) * MINUTE_MS).filter(|time| minutes < 60 && *time <= DAY_MS)
}
