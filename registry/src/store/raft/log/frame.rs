//! The layout of a log segment, and how it is validated after a crash.
//!
//! A segment begins with `magic, version, index of its first entry, crc32`. Frames follow without gaps:
//!
//! | bytes | what |
//! |---|---|
//! | 4 | length of the payload |
//! | 4 | crc32 over everything else of the frame |
//! | 8 | length of this segment when the frame was written: all before it was durable |
//! | 8 | newest index known to be committed |
//! | 8, 8, 8 | index, term, leader of the term |
//! | … | payload: the encoded entry |
//!
//! The durable offset separates torn writes from corruption. Frames written together carry the same offset, and
//! nothing of them was acknowledged before all of them were durable. So a bad frame is a torn write unless a good frame
//! after it shows that its offset was already durable. Deterministic, no I/O.

use openraft::CommittedLeaderId;

use crate::store::raft::type_config::LogId;

const MAGIC: &[u8; 8] = b"ISTHLOG\0";
/// Format version of log segments. A released format never changes; add a new version instead.
pub(crate) const VERSION: u32 = 1;
pub(crate) const HEADER_BYTES: usize = 24;
pub(crate) const FRAME_HEADER_BYTES: usize = 48;
/// Larger than any entry; a greater length indicates corruption.
pub(crate) const PAYLOAD_BYTES_MAX: usize = 16 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FrameHeader {
    pub(crate) log_id: LogId,
    /// All bytes before this offset were durable when the frame was written.
    pub(crate) durable: u64,
    /// The newest index known to be committed when the frame was written.
    pub(crate) committed: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SegmentHeaderError {
    /// The segment was written by a newer version.
    Newer(u32),
    /// The header is corrupt, or the file is not a log segment.
    Damaged,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SegmentTail {
    /// The segment ends with a complete frame.
    Clean,
    /// A partial write follows the last complete frame.
    Torn,
    /// Previously durable bytes are corrupt.
    Damaged,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SegmentScan {
    /// File offset of each complete frame.
    pub(crate) offsets: Vec<u32>,
    /// Header of the last complete frame.
    pub(crate) last: Option<FrameHeader>,
    /// The newest index known to be committed.
    pub(crate) committed: u64,
    /// Offset just past the last complete frame.
    pub(crate) end: usize,
    pub(crate) tail: SegmentTail,
}

/// Encodes the header of a segment whose first index is `first`.
pub(crate) fn encode_segment_header(first: u64) -> Vec<u8> {
    let mut bytes = MAGIC.to_vec();
    bytes.extend_from_slice(&VERSION.to_be_bytes());
    bytes.extend_from_slice(&first.to_be_bytes());
    let sum = crc32fast::hash(&bytes);
    bytes.extend_from_slice(&sum.to_be_bytes());
    bytes
}

/// Validates a segment header and returns the segment's first index.
pub(crate) fn read_segment_header(bytes: &[u8]) -> Result<u64, SegmentHeaderError> {
    let header = bytes.get(..HEADER_BYTES).ok_or(SegmentHeaderError::Damaged)?;
    let version = read_u32_at(header, 8);
    if !header.starts_with(MAGIC) || crc32fast::hash(&header[..20]) != read_u32_at(header, 20) {
        return Err(SegmentHeaderError::Damaged);
    }
    if version > VERSION {
        return Err(SegmentHeaderError::Newer(version));
    }
    Ok(read_u64_at(header, 12))
}

/// Appends an encoded frame to `out`.
pub(crate) fn encode_frame(out: &mut Vec<u8>, head: &FrameHeader, payload: &[u8]) {
    let begin = out.len();
    let length = u32::try_from(payload.len()).unwrap_or(u32::MAX); // the caller rejects oversized payloads
    out.extend_from_slice(&length.to_be_bytes());
    out.extend_from_slice(&[0; 4]);
    let LogId { leader_id, index } = head.log_id;
    for number in [head.durable, head.committed, index, leader_id.term, leader_id.node_id] {
        out.extend_from_slice(&number.to_be_bytes());
    }
    out.extend_from_slice(payload);
    let sum = frame_checksum(&out[begin..]).to_be_bytes();
    out[begin + 4..begin + 8].copy_from_slice(&sum);
}

/// Decodes the frame at the start of `bytes`. Returns `None` if it is incomplete or corrupt.
pub(crate) fn decode_frame(bytes: &[u8]) -> Option<(FrameHeader, &[u8])> {
    let length = usize::try_from(read_u32_at(bytes, 0))
        .ok()
        .filter(|length| *length <= PAYLOAD_BYTES_MAX)?;
    let frame = bytes.get(..FRAME_HEADER_BYTES + length)?;
    (frame_checksum(frame) == read_u32_at(frame, 4)).then(|| (decode_frame_header(frame), &frame[FRAME_HEADER_BYTES..]))
}

fn frame_checksum(frame: &[u8]) -> u32 {
    let mut sum = crc32fast::Hasher::new();
    sum.update(&frame[..4]);
    sum.update(&frame[8..]);
    sum.finalize()
}

fn decode_frame_header(frame: &[u8]) -> FrameHeader {
    let [durable, committed, index, term, leader] = [8, 16, 24, 32, 40].map(|at| read_u64_at(frame, at));
    let log_id = LogId::new(CommittedLeaderId::new(term, leader), index);
    FrameHeader {
        log_id,
        durable,
        committed,
    }
}

fn read_u32_at(bytes: &[u8], at: usize) -> u32 {
    let part = bytes.get(at..at + 4).and_then(|part| part.try_into().ok());
    part.map_or(0, u32::from_be_bytes)
}

fn read_u64_at(bytes: &[u8], at: usize) -> u64 {
    let part = bytes.get(at..at + 8).and_then(|part| part.try_into().ok());
    part.map_or(0, u64::from_be_bytes)
}

/// Reads the frames of a whole segment that begins with the index `first`.
pub(crate) fn scan_segment(bytes: &[u8], first: u64) -> SegmentScan {
    let mut found = SegmentScan {
        offsets: Vec::new(),
        last: None,
        committed: 0,
        end: HEADER_BYTES,
        tail: SegmentTail::Clean,
    };
    while found.end < bytes.len() {
        let expected = first + found.offsets.len() as u64;
        let whole = decode_frame(&bytes[found.end..]).filter(|(head, _)| head.log_id.index == expected);
        let (Some((head, payload)), Ok(offset)) = (whole, u32::try_from(found.end)) else {
            found.tail = match was_offset_durable(bytes, found.end) {
                true => SegmentTail::Damaged,
                false => SegmentTail::Torn,
            };
            break;
        };
        found.offsets.push(offset);
        found.committed = found.committed.max(head.committed);
        found.last = Some(head);
        found.end += FRAME_HEADER_BYTES + payload.len();
    }
    found
}

/// The payloads of all intact frames, including those after damaged bytes.
pub(crate) fn find_intact_payloads(bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut at = HEADER_BYTES;
    std::iter::from_fn(move || {
        let could_be_frame = |offset: &usize| (1..=*offset as u64).contains(&read_u64_at(bytes, offset + 8));
        let mut offsets = (at..bytes.len()).filter(could_be_frame);
        let (offset, payload) = offsets.find_map(|offset| Some((offset, decode_frame(&bytes[offset..])?.1)))?;
        at = offset + FRAME_HEADER_BYTES + payload.len();
        Some(payload)
    })
}

/// Whether a valid later frame proves that the bytes at `at` were already durable.
fn was_offset_durable(bytes: &[u8], at: usize) -> bool {
    let proves_durable = |offset: &usize| {
        let mark = read_u64_at(bytes, offset + 8);
        // Check the durable offset before the checksum: it is cheap and rules out most positions.
        mark > at as u64 && mark <= *offset as u64 && decode_frame(&bytes[*offset..]).is_some()
    };
    (at + 1..bytes.len().saturating_sub(FRAME_HEADER_BYTES - 1)).any(|offset| proves_durable(&offset))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn build_log_id(index: u64) -> LogId {
        LogId::new(CommittedLeaderId::new(3, 1), index)
    }

    /// Builds a segment from a list of appends, each a list of payloads.
    fn build_segment(first: u64, appends: &[&[&[u8]]]) -> Vec<u8> {
        let (mut bytes, mut index) = (encode_segment_header(first), first);
        for append in appends {
            let durable = bytes.len() as u64;
            for payload in *append {
                let head = FrameHeader {
                    log_id: build_log_id(index),
                    durable,
                    committed: index - 1,
                };
                encode_frame(&mut bytes, &head, payload);
                index += 1;
            }
        }
        bytes
    }

    #[test]
    fn scan_finds_encoded_frames() {
        let bytes = build_segment(7, &[&[b"a", b""], &[b"ccc"]]);
        assert_eq!(read_segment_header(&bytes), Ok(7));
        let found = scan_segment(&bytes, 7);
        assert_eq!(
            (found.offsets.len(), found.end, found.tail),
            (3, bytes.len(), SegmentTail::Clean)
        );
        assert_eq!(found.last.map(|head| head.log_id), Some(build_log_id(9)));
        assert_eq!(found.committed, 8);
        let (_, payload) = decode_frame(&bytes[found.offsets[2] as usize..]).expect("whole");
        assert_eq!(payload, b"ccc");
    }

    #[test]
    fn distinguishes_torn_append_from_corruption_at_every_byte() {
        let kept = build_segment(1, &[&[b"one"], &[b"two"]]);
        let bytes = build_segment(1, &[&[b"one"], &[b"two"], &[b"three", b"four", b"five"]]);
        for at in kept.len()..bytes.len() {
            let mut torn = bytes.clone();
            torn[at] ^= 0x55;
            let found = scan_segment(&torn, 1);
            assert_eq!(
                found.tail,
                SegmentTail::Torn,
                "byte {at}: nothing of this append was acknowledged"
            );
            assert!(found.end >= kept.len(), "byte {at}: what was durable is kept");
        }
        for at in HEADER_BYTES..kept.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 0x55;
            assert_eq!(
                scan_segment(&damaged, 1).tail,
                SegmentTail::Damaged,
                "byte {at} was durable"
            );
        }
        for at in 0..HEADER_BYTES {
            let mut damaged = bytes.clone();
            damaged[at] ^= 0x55;
            assert_eq!(
                read_segment_header(&damaged),
                Err(SegmentHeaderError::Damaged),
                "byte {at}"
            );
        }
    }

    #[test]
    fn a_tail_of_zeros_or_garbage_is_torn() {
        let whole = build_segment(1, &[&[b"one"], &[b"two"]]);
        for tail in [vec![0; 500], vec![0xff; 500], (0..=255).collect::<Vec<u8>>()] {
            let found = scan_segment(&[whole.as_slice(), &tail].concat(), 1);
            assert_eq!((found.end, found.tail), (whole.len(), SegmentTail::Torn));
        }
    }

    #[test]
    fn newer_segment_version_is_reported() {
        let mut bytes = build_segment(1, &[]);
        bytes[8..12].copy_from_slice(&(VERSION + 1).to_be_bytes());
        let sum = crc32fast::hash(&bytes[..20]).to_be_bytes();
        bytes[20..24].copy_from_slice(&sum);
        assert_eq!(read_segment_header(&bytes), Err(SegmentHeaderError::Newer(VERSION + 1)));
    }
}
