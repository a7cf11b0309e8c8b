//! Rewrites two forms that kubectl accepts and YAML 1.2 does not: tabs that indent the lines of a `[…]` or `{…}`, and a comment that
//! directly follows a bracket, comma or quote. Lines keep their numbers. Deterministic, no I/O.

use serde_saphyr::granit_parser::{ErrorKind, Event, Parser, ScanError, StructureStyle};

use super::builder::parser_options;

/// Limit on the total bytes that one command reparses, since each repair parses the document again.
const BYTES_MAX: usize = 4 << 20;

/// Returns the repaired YAML. `None` if nothing needs repair, a tab indents a block, or the total of reparsed bytes in
/// `used` exceeds its limit.
pub(super) fn repair_yaml(text: &str, used: &mut usize) -> Option<String> {
    let (mut repaired, mut tab_lines) = (None::<String>, Vec::new());
    loop {
        let text = repaired.as_deref().unwrap_or(text);
        *used += text.len();
        if *used > BYTES_MAX {
            return None;
        }
        let Err(error) = scan_for_error(text, &tab_lines)? else {
            return repaired;
        };
        let at = text.char_indices().nth(error.marker().index())?.0;
        let (before, after) = text.split_at(at);
        repaired = Some(match error.kind() {
            ErrorKind::CommentNotSeparated => format!("{before} {after}"),
            ErrorKind::TabInBlockIndentation => {
                tab_lines.push(error.marker().line());
                let start = before.trim_end_matches([' ', '\t']);
                format!("{start}{}{after}", " ".repeat(before.len() - start.len()))
            }
            // For an error on the line just repaired, the original tab error is more helpful.
            _ if tab_lines.last() == Some(&error.marker().line()) => return None,
            _ => return repaired,
        });
    }
}

/// Checks a text for YAML syntax errors. Returns `None` if one of the tab-indented `tab_lines` starts outside brackets,
/// where indentation is significant.
fn scan_for_error(text: &str, tab_lines: &[usize]) -> Option<Result<(), ScanError>> {
    let (mut open, mut last_line) = (Vec::new(), 0);
    for event in Parser::new_from_str_with_options(text, parser_options()) {
        let (event, span) = match event {
            Ok(event) => event,
            Err(error) => return Some(Err(error)),
        };
        let line = span.start.line();
        let is_first_of_line = std::mem::replace(&mut last_line, line) != line;
        if is_first_of_line && tab_lines.binary_search(&line).is_ok() && open.last() != Some(&StructureStyle::Flow) {
            return None;
        }
        match event {
            Event::SequenceStart { style, .. } | Event::MappingStart { style, .. } => open.push(style),
            Event::SequenceEnd { .. } | Event::MappingEnd { .. } => open.truncate(open.len().saturating_sub(1)),
            _ => {}
        }
    }
    Some(Ok(()))
}
