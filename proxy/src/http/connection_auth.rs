//! NTLM and Negotiate authenticate an HTTP/1 connection instead of a request (RFC 4559). Pools share connections among
//! clients, so the next client on such a connection would act as the authenticated user.

use base64::{Engine, engine::general_purpose::STANDARD};
use http::{
    HeaderMap, StatusCode,
    header::{AUTHORIZATION, WWW_AUTHENTICATE},
    response,
};

/// The signature and message type with which NTLM's challenge begins.
const NTLM_CHALLENGE: &[u8] = b"NTLMSSP\0\x02";

/// Whether the server may now treat the connection as a user's, so that it must not be reused. A connection in the
/// middle of a handshake is not authenticated yet, and the client's next request needs it.
pub(crate) fn may_be_authenticated(request: &HeaderMap, response: &response::Parts) -> bool {
    let mut credentials = request.get_all(AUTHORIZATION).iter();
    if !credentials.any(|value| has_connection_token(value.as_bytes())) {
        return false;
    }
    // `Negotiate` also carries a token in its last response, which can be the application's own 401.
    let mut challenges = response.headers.get_all(WWW_AUTHENTICATE).iter();
    let is_challenged = challenges.any(|value| is_ntlm_challenge(value.as_bytes()));
    !(response.status == StatusCode::UNAUTHORIZED && is_challenged)
}

fn has_connection_token(value: &[u8]) -> bool {
    let scheme = value.split(u8::is_ascii_whitespace).next().unwrap_or_default();
    let schemes: [&[u8]; 3] = [b"NTLM", b"Negotiate", b"Kerberos"];
    scheme.len() < value.len() && schemes.iter().any(|known| scheme.eq_ignore_ascii_case(known))
}

/// Whether the token holds NTLM's challenge message, bare or wrapped in SPNEGO.
fn is_ntlm_challenge(value: &[u8]) -> bool {
    let token = value.split(u8::is_ascii_whitespace).nth(1).unwrap_or_default();
    let token = STANDARD.decode(token).unwrap_or_default();
    token.windows(NTLM_CHALLENGE.len()).any(|part| part == NTLM_CHALLENGE)
}

#[cfg(test)]
mod tests {
    use http::Response;

    use super::*;

    #[test]
    fn only_an_unfinished_handshake_keeps_a_connection_with_credentials() {
        let wrapped = [b"wrapper".as_slice(), NTLM_CHALLENGE].concat();
        let wrapped = format!("Negotiate {}", STANDARD.encode(wrapped));
        for (credentials, status, challenge, expected) in [
            ("Bearer abc", 200, "", false),
            ("NTLMish abc", 200, "", false),
            ("NTLM TlRMTVNTUAAB", 401, "NTLM TlRMTVNTUAACAAAA", false),
            ("Negotiate abc", 401, wrapped.as_str(), false),
            ("NTLM TlRMTVNTUAAD", 200, "", true),
            ("ntlm TlRMTVNTUAAD", 401, "NTLM", true),
            ("Negotiate abc", 401, "Negotiate oRQwEqADCgEA", true),
            ("Kerberos abc", 403, "", true),
        ] {
            let request = HeaderMap::from_iter([(AUTHORIZATION, credentials.parse().unwrap())]);
            let response = Response::builder().status(status).header(WWW_AUTHENTICATE, challenge);
            let (response, ()) = response.body(()).unwrap().into_parts();
            assert_eq!(may_be_authenticated(&request, &response), expected, "{credentials}");
        }
    }
}
