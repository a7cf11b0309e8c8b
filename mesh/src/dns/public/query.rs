//! Parses a query, and writes the parts of the response that depend only on it. Allocates nothing, unlike hickory,
//! because anyone can send queries. Deterministic, no I/O.

use crate::dns::answer::{HEADER_BYTES, is_response};

/// The longest name on the wire.
pub(super) const NAME_BYTES_MAX: usize = 255;
const LABEL_BYTES_MAX: usize = 63;
const TYPE_OPT: u16 = 41;
/// An OPT record without options.
const OPT_BYTES: usize = 11;
/// The UDP size that every client accepts, and the largest that no common path fragments.
const UDP_BYTES: (u16, u16) = (512, 1232);

/// A response code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ResponseCode {
    NoError = 0,
    FormErr = 1,
    ServFail = 2,
    NxDomain = 3,
    NotImp = 4,
    Refused = 5,
    BadVers = 16,
}

#[derive(Clone, Copy)]
struct EdnsOptions {
    udp_bytes: u16,
    version: u8,
    is_dnssec_ok: bool,
}

/// A request that gets a response.
pub(super) struct PublicQuery<'a> {
    header: &'a [u8],
    /// The name as it was sent, the type and the class. Empty if the request is malformed.
    question: &'a [u8],
    edns: Option<EdnsOptions>,
}

fn read_u16(bytes: &[u8], at: usize) -> Option<u16> {
    Some(u16::from_be_bytes([*bytes.get(at)?, *bytes.get(at + 1)?]))
}

/// Returns the end of the name that starts at `at`, and whether it is compressed.
fn skip_name(request: &[u8], mut at: usize) -> Option<(usize, bool)> {
    loop {
        match usize::from(*request.get(at)?) {
            0 => return Some((at + 1, false)),
            0xc0.. => return Some((at + 2, true)),
            length if length <= LABEL_BYTES_MAX => at += 1 + length,
            _ => return None,
        }
    }
}

fn parse_sections(request: &[u8]) -> Option<(&[u8], Option<EdnsOptions>)> {
    let (name_end, is_compressed) = skip_name(request, HEADER_BYTES)?;
    if read_u16(request, 4)? != 1 || is_compressed || name_end - HEADER_BYTES > NAME_BYTES_MAX {
        return None;
    }
    let count = |at| read_u16(request, at).map(usize::from);
    let (mut at, mut edns, before_additional) = (name_end + 4, None, count(6)? + count(8)?);
    for index in 0..before_additional + count(10)? {
        let (fields, _) = skip_name(request, at)?;
        let end = fields + 10 + count(fields + 8)?;
        if read_u16(request, fields)? == TYPE_OPT {
            let options = EdnsOptions {
                udp_bytes: read_u16(request, fields + 2)?,
                version: request[fields + 5],
                is_dnssec_ok: request[fields + 6] & 0x80 != 0,
            };
            if edns.replace(options).is_some() || fields != at + 1 || index < before_additional {
                return None;
            }
        }
        at = end;
    }
    (at == request.len()).then(|| (&request[HEADER_BYTES..name_end + 4], edns))
}

impl<'a> PublicQuery<'a> {
    /// Returns `None` for what is not a request: responding to a response could cause a loop.
    pub(super) fn parse(request: &'a [u8]) -> Option<Self> {
        let header = request.get(..HEADER_BYTES).filter(|header| !is_response(header))?;
        let (question, edns) = parse_sections(request).unwrap_or_default();
        Some(Self { header, question, edns })
    }

    /// The name on the wire and the type of an ordinary lookup, or else the error to respond with.
    pub(super) fn lookup(&self) -> Result<(&'a [u8], u16), ResponseCode> {
        if self.header[2] & 0x78 != 0 {
            return Err(ResponseCode::NotImp);
        }
        let (name, &[high, low, class @ ..]) = self.question.split_last_chunk::<4>().ok_or(ResponseCode::FormErr)?;
        match (u16::from_be_bytes([high, low]), class) {
            _ if self.edns.is_some_and(|edns| edns.version > 0) => Err(ResponseCode::BadVers),
            // IXFR and AXFR.
            (251 | 252, _) => Err(ResponseCode::Refused),
            (kind, [0, 1]) => Ok((name, kind)),
            _ => Err(ResponseCode::Refused),
        }
    }

    /// How long the response may be before [`Self::finish_response`].
    pub(super) fn size_max(&self, is_tcp: bool) -> usize {
        let size = match self.edns {
            _ if is_tcp => u16::MAX,
            Some(edns) => edns.udp_bytes.clamp(UDP_BYTES.0, UDP_BYTES.1),
            None => UDP_BYTES.0,
        };
        usize::from(size) - self.edns.map_or(0, |_| OPT_BYTES)
    }

    /// Replaces `response` with a header and the question.
    pub(super) fn begin_response(&self, response: &mut Vec<u8>) {
        let (header, questions) = (self.header, u8::from(!self.question.is_empty()));
        response.clear();
        // Sets QR, and copies the opcode, RD and CD.
        response.extend([header[0], header[1], 0x80 | header[2] & 0x79, header[3] & 0x10]);
        response.extend([0, questions, 0, 0, 0, 0, 0, 0]);
        response.extend_from_slice(self.question);
    }

    /// Removes the records, and tells the client to use TCP.
    pub(super) fn truncate_response(&self, response: &mut Vec<u8>) {
        response.truncate(HEADER_BYTES + self.question.len());
        response[2] |= 0x02;
        response[6..HEADER_BYTES].fill(0);
    }

    /// Sets the code, and adds an OPT record if the query has one.
    pub(super) fn finish_response(&self, response: &mut Vec<u8>, code: ResponseCode) {
        response[3] |= code as u8 & 0x0f;
        if let Some(edns) = self.edns {
            let ([high, low], flags) = (UDP_BYTES.1.to_be_bytes(), u8::from(edns.is_dnssec_ok) << 7);
            response.extend([0, 0, TYPE_OPT as u8, high, low, code as u8 >> 4, 0, flags, 0, 0, 0]);
            response[11] += 1;
        }
    }
}
