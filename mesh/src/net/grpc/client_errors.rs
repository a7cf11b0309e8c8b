//! Asks `GetTraffic` for the histogram class of client errors. It is left out by default, because a program may add up
//! all classes.

use proto::admin::v1::TrafficRequest;
use tonic::Request;

pub const CLIENT_ERRORS_HEADER: &str = "isthmus-client-errors";

#[must_use]
pub fn ask_for_client_errors(message: TrafficRequest) -> Request<TrafficRequest> {
    let mut request = Request::new(message);
    request.metadata_mut().insert(CLIENT_ERRORS_HEADER, 1.into());
    request
}
