//! Parses a VirtualService's retries, fault injection and mirrors. Deterministic, no I/O.

use std::time::Duration;

use http::StatusCode;

use super::destination::{read_destination, read_status};
use crate::{
    model::Namespace,
    rules::{
        BasisPoints, FaultInjection, InjectedError, ObjectMetadata, RequestMirror, RetryOn, RouteRetryPolicy,
        SpecField, routing::fields::read_percent,
    },
};

pub(super) fn read_retries(field: &SpecField<'_>, timeout: Option<Duration>) -> Option<RouteRetryPolicy> {
    if !field.is_some() {
        return None;
    }
    let attempts_field = field.get("attempts");
    let attempts = attempts_field.integer_in(0..=u32::MAX).unwrap_or(0);
    let per_try_field = field.get("perTryTimeout");
    let (per_try, words) = (per_try_field.nonzero_duration(), field.get("retryOn"));
    let backoff = field.get("backoff").nonzero_duration();
    if attempts == 0 && (per_try.is_some() || words.is_some() || field.get("retryRemoteLocalities").is_some()) {
        attempts_field.reject("is 0, which switches retries off; remove the other fields, or give it a number");
    }
    let most = RouteRetryPolicy::ATTEMPTS_MAX;
    if attempts > most {
        attempts_field.warn_keep_checking(format!("is more than {most}; there are at most {most} retries"));
    }
    let warn_if_off = |key, text: &str| {
        if let Some(option) = field.get(key).present().filter(|option| !option.flag()) {
            option.warn(format!("is always enabled: {text}"));
        }
    };
    warn_if_off(
        "retryRemoteLocalities",
        "the last attempt goes to another region if there is one",
    );
    warn_if_off(
        "retryIgnorePreviousHosts",
        "a retry avoids endpoints that were already tried",
    );
    let on = read_retry_on(&words);
    let all_attempts = attempts.min(most) + 1;
    if let (Some(per_try), Some(timeout)) = (per_try, timeout)
        && per_try * all_attempts > timeout
    {
        per_try_field.warn_keep_checking(format!(
            "times {all_attempts} attempts is longer than the timeout, which covers all attempts"
        ));
    }
    let covers_timeouts =
        |condition: &RetryOn| matches!(condition, RetryOn::Server | RetryOn::Gateway | RetryOn::Reset);
    if per_try.is_some() && !on.iter().any(covers_timeouts) {
        per_try_field.warn_keep_checking("an attempt that times out is not retried; add reset to retryOn");
    }
    Some(RouteRetryPolicy {
        attempts: attempts.min(most),
        per_try: per_try.filter(|limit| !limit.is_zero()),
        on,
        backoff: backoff.unwrap_or(RouteRetryPolicy::default().backoff),
    })
}

fn read_retry_on(words: &SpecField<'_>) -> Vec<RetryOn> {
    let Some(text) = words.text() else {
        return RouteRetryPolicy::default().on;
    };
    let mut conditions = Vec::new();
    for word in text.split(',') {
        let condition = match word {
            "5xx" => RetryOn::Server,
            "gateway-error" => RetryOn::Gateway,
            "reset" => RetryOn::Reset,
            "connect-failure" | "refused-stream" | "reset-before-request" => RetryOn::ConnectFailure,
            "retriable-4xx" => RetryOn::Conflict,
            "cancelled" => RetryOn::Grpc(1),
            "deadline-exceeded" => RetryOn::Grpc(4),
            "resource-exhausted" => RetryOn::Grpc(8),
            "internal" => RetryOn::Grpc(13),
            "unavailable" => RetryOn::Grpc(14),
            "retriable-status-codes" | "retriable-headers" | "envoy-ratelimited" | "http3-post-connect-failure" => {
                words.warn_keep_checking(format!("{word} does nothing here; write the status codes themselves"));
                continue;
            }
            _ => match word.parse().ok().and_then(|number| StatusCode::from_u16(number).ok()) {
                Some(status) => RetryOn::Status(status),
                None => {
                    words.reject(format!(
                        "{word:?} is not a retry condition; write for example 5xx,reset without spaces"
                    ));
                    continue;
                }
            },
        };
        if !conditions.contains(&condition) {
            conditions.push(condition);
        }
    }
    conditions
}

pub(super) fn read_fault(field: &SpecField<'_>, metadata: &ObjectMetadata) -> Option<FaultInjection> {
    let (delay, abort) = field.optional(|field| (field.get("delay"), field.get("abort")))?;
    if !delay.is_some() && !abort.is_some() {
        field.reject("has neither delay nor abort");
    }
    let read_delay = |delay: SpecField<'_>| {
        let fixed = delay.get("fixedDelay").required();
        Some((fixed.nonzero_duration()?, read_percentage(&delay, BasisPoints(0))?))
    };
    let read_abort = |abort: SpecField<'_>| {
        let (http, grpc) = (abort.get("httpStatus"), abort.get("grpcStatus"));
        let error = match (http.is_some(), grpc.is_some()) {
            (true, false) => InjectedError::Http(read_status(&http, 200..=599)?),
            (false, true) => InjectedError::Grpc(read_grpc_status(&grpc)?),
            _ => {
                return abort.reject_as_none("needs one of httpStatus and grpcStatus");
            }
        };
        Some((error, read_percentage(&abort, BasisPoints(0))?))
    };
    let place = metadata.annotations.get("isthmus.dev/faults");
    if !matches!(place, None | Some("behind-retries" | "before-retries")) {
        field.reject("the annotation isthmus.dev/faults is neither before-retries nor behind-retries");
    }
    Some(FaultInjection {
        is_behind_retries: place == Some("behind-retries"),
        delay: delay.present().and_then(read_delay),
        abort: abort.present().and_then(read_abort),
    })
}

/// Parses `percentage: {value: 0.1}` or the older `percent: 10`.
fn read_percentage(field: &SpecField<'_>, default: BasisPoints) -> Option<BasisPoints> {
    let (percentage, old) = (field.get("percentage"), field.get("percent"));
    let value = percentage.get("value");
    if percentage.is_some() {
        return read_percent_or_zero(&value);
    }
    if old.is_some() {
        return read_percent(&old);
    }
    if default == BasisPoints(0) {
        percentage.warn_keep_checking("is missing, which means 0: no fault is injected");
    }
    Some(default)
}

fn read_percent_or_zero(value: &SpecField<'_>) -> Option<BasisPoints> {
    value.number().map_or(Some(BasisPoints(0)), |_| read_percent(value))
}

fn read_grpc_status(field: &SpecField<'_>) -> Option<u8> {
    const STATUS_NAMES: [&str; 17] = [
        "OK",
        "CANCELLED",
        "UNKNOWN",
        "INVALID_ARGUMENT",
        "DEADLINE_EXCEEDED",
        "NOT_FOUND",
        "ALREADY_EXISTS",
        "PERMISSION_DENIED",
        "RESOURCE_EXHAUSTED",
        "FAILED_PRECONDITION",
        "ABORTED",
        "OUT_OF_RANGE",
        "UNIMPLEMENTED",
        "INTERNAL",
        "UNAVAILABLE",
        "DATA_LOSS",
        "UNAUTHENTICATED",
    ];
    let text = field.text()?;
    match STATUS_NAMES.iter().position(|word| *word == text) {
        Some(at) => u8::try_from(at).ok(),
        None => field.reject_as_none(format!("{text:?} is not a gRPC status; write for example UNAVAILABLE")),
    }
}

pub(super) fn read_mirrors(rule: &SpecField<'_>, own: &Namespace) -> Vec<RequestMirror> {
    let (one, several) = (rule.get("mirror"), rule.get("mirrors"));
    several.reject_if_combined(&one);
    let mut mirrors = Vec::new();
    let mut add =
        |to: Option<_>, percent| mirrors.extend(to.zip(percent).map(|(to, percent)| RequestMirror { to, percent }));
    let (percentage, old, alias) = (
        rule.get("mirrorPercentage"),
        rule.get("mirrorPercent"),
        rule.get("mirror_percent"),
    );
    let (value, deprecated) = (
        percentage.get("value"),
        "is deprecated; write mirrorPercentage: {value: 10}",
    );
    alias.warn_if_present(deprecated);
    let old = old.present().unwrap_or(alias);
    for unused in [&percentage, &old]
        .into_iter()
        .filter(|it| it.is_some() && !one.is_some())
    {
        unused.warn_keep_checking("has no effect without mirror");
    }
    if let Some(one) = one.present() {
        let percent = match (percentage.is_some(), old.is_some()) {
            (true, _) => read_percent_or_zero(&value),
            (false, true) => {
                old.warn_keep_checking(deprecated);
                read_percent(&old)
            }
            (false, false) => Some(BasisPoints::ALL),
        };
        add(read_destination(&one, own), percent);
    }
    for item in several.items() {
        let to = read_destination(&item.get("destination"), own);
        add(to, read_percentage(&item, BasisPoints::ALL));
    }
    mirrors
}
