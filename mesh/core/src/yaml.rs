//! Reads YAML and JSON as kubectl does, within the limits of `input`, and keeps the line of each field for error messages. Pure.
//!
//! A document is kept as a compact tree in which aliases share their target, so all limits are checked before anything is expanded.

mod builder;
mod document;
mod error;
mod json;
mod repair;
mod scalar;
#[cfg(test)]
mod tests;
mod writer;

use serde_saphyr::granit_parser::{ErrorKind, Event, Parser, ScanError};

use self::{
    builder::{DocumentBuilder, YamlInputUsage, parser_options},
    document::{LocalTag, YamlNode},
    error::{TEMPLATE_HINT, TextPosition},
};
use crate::input::{self, BOM};

pub use self::{
    document::YamlDocument,
    error::YamlError,
    scalar::{needs_double_quotes, needs_escape},
    writer::write_document,
};

#[doc(hidden)]
pub use crate::compat::yaml::*;

/// The text from one `---` to the next.
#[derive(Debug)]
pub struct YamlPart<'a> {
    /// The source text, including the leading `---`.
    pub text: &'a str,
    /// The documents in this part: none if it has only comments, several for concatenated JSON objects. A `List` is one
    /// document.
    pub documents: Vec<YamlDocument>,
}

/// Parses all YAML inputs of one command, applying the limits to their total.
#[derive(Debug, Default)]
pub struct YamlReader {
    usage: YamlInputUsage,
}

/// Reads the objects of a single input. See [`YamlReader::parse_objects`].
pub fn read_documents(text: &str) -> Result<Vec<YamlDocument>, YamlError> {
    YamlReader::default().parse_objects(text)
}

impl YamlReader {
    /// Reads all objects of a text. Empty documents are omitted, and a `List` is replaced by its items.
    ///
    /// # Errors
    /// The first syntax error or exceeded limit.
    pub fn parse_objects(&mut self, text: &str) -> Result<Vec<YamlDocument>, YamlError> {
        let mut objects = Vec::new();
        for part in self.parse_parts(text) {
            (part?.documents.iter()).try_for_each(|document| document.add_objects(&mut objects))?;
        }
        Ok(objects)
    }

    /// Parses a YAML text one `---` section at a time. The caller stops at the first error.
    pub fn parse_parts<'a>(&mut self, text: &'a str) -> impl Iterator<Item = Result<YamlPart<'a>, YamlError>> {
        let mut start = TextPosition::START;
        split_parts(text).map(move |text| {
            let documents = self.parse_part(text, start)?;
            start = start.after_text(text);
            Ok(YamlPart { text, documents })
        })
    }

    fn parse_part(&mut self, text: &str, start: TextPosition) -> Result<Vec<YamlDocument>, YamlError> {
        let over = |limit| YamlError::limit(start, limit);
        self.usage.add_text(text.len()).map_err(over)?;
        let text = text.trim_start_matches(BOM);
        let (text, start) = match is_document_separator(text) {
            true => (&text[3..], start.after_text("---")),
            false => (text, start),
        };
        let mut builder = DocumentBuilder::new(&mut self.usage);
        let (rest, rest_start) = json::read_json_objects(text, start, &mut builder)?;
        read_yaml(rest, rest_start, &mut builder)?;
        let roots = builder.finish().into_iter().filter(|root| !root.is_null());
        let documents: Vec<_> = roots.map(YamlDocument::new).collect();
        let mut objects = Vec::new();
        (documents.iter()).try_for_each(|document| document.add_objects(&mut objects))?;
        self.usage.add_documents(objects.len().max(1)).map_err(over)?;
        objects.iter().try_for_each(YamlDocument::check_node_limit)?;
        Ok(documents)
    }
}

fn is_document_separator(line: &str) -> bool {
    let rest = line.trim_start_matches(BOM).strip_prefix("---");
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with([' ', '\t', '\r', '\n', '#']))
}

/// Splits before each `---` line, as kubectl does before it parses.
fn split_parts(mut rest: &str) -> impl Iterator<Item = &str> {
    std::iter::from_fn(move || {
        let mut lines = rest.split_inclusive('\n');
        let first = lines.next()?.len();
        let others: usize = lines
            .take_while(|line| !is_document_separator(line))
            .map(str::len)
            .sum();
        let part;
        (part, rest) = rest.split_at(first + others);
        Some(part)
    })
}

fn read_yaml(text: &str, start: TextPosition, builder: &mut DocumentBuilder<'_>) -> Result<(), YamlError> {
    let is_forbidden = |char: char| char.is_control() && !matches!(char, '\t' | '\n' | '\r');
    if let Some((at, char)) = text.char_indices().find(|(_, char)| is_forbidden(*char)) {
        let fix = match char {
            '\0' => "save the file as UTF-8",
            _ => "remove it, or write it as an escape in double quotes",
        };
        let text_of_error = format!("control character U+{:04X}; {fix}", u32::from(char));
        return Err(YamlError::syntax(start.after_text(&text[..at]), &text_of_error));
    }
    // A directive such as `%YAML 1.1` precedes its document's separator, so it ends up in the previous part.
    let is_blank =
        |line: &str| line.starts_with('%') || line.trim_start().chars().next().is_none_or(|char| char == '#');
    if text.split(['\n', '\r']).all(is_blank) {
        return Ok(());
    }
    let documents_before = builder.document_count();
    match parse_events(text, start, builder) {
        Err(error) if !error.is_limit => {
            let repaired = repair::repair_yaml(text, &mut builder.usage.repair_bytes).ok_or(error)?;
            builder.rewind(documents_before);
            parse_events(&repaired, start, builder)
        }
        parsed => parsed,
    }
}

fn parse_events(text: &str, start: TextPosition, builder: &mut DocumentBuilder<'_>) -> Result<(), YamlError> {
    for event in Parser::new_from_str_with_options(text, parser_options()) {
        let (event, span) = event.map_err(|error| convert_scan_error(&error, text, start))?;
        let at = start.offset(span.start.line(), span.start.col());
        match event {
            Event::Scalar {
                value,
                style,
                anchor_id,
                tag,
                ..
            } => {
                let data = scalar::resolve_scalar(&value, style, tag.as_deref());
                let data = data.map_err(|error| YamlError::syntax(at, &error))?;
                builder.push_scalar(YamlNode { at, data }, anchor_id)?;
            }
            Event::SequenceStart { anchor_id, tag, .. } | Event::MappingStart { anchor_id, tag, .. } => {
                builder.open_collection(at, anchor_id, tag.as_deref().and_then(LocalTag::read))?
            }
            Event::SequenceEnd { .. } => builder.close_list()?,
            Event::MappingEnd { .. } => builder.close_map()?,
            Event::Alias { anchor_id, .. } => builder.push_alias(at, anchor_id)?,
            _ => {}
        }
    }
    Ok(())
}

fn convert_scan_error(error: &ScanError, text: &str, start: TextPosition) -> YamlError {
    let at = start.offset(error.marker().line(), error.marker().col());
    if matches!(error.kind(), ErrorKind::RecursionLimitExceeded) {
        return YamlError::limit(at, input::NESTING_DEPTH);
    }
    let line = text.lines().nth(error.marker().line().saturating_sub(1));
    let hint = match line {
        Some(line) if line.contains("{{") => TEMPLATE_HINT,
        _ if text.contains('\u{a0}') => "; the text has non-breaking spaces (U+00A0), replace them with spaces",
        _ => "",
    };
    YamlError::syntax(at, &format!("{}{hint}", error.info()))
}

/// Test inputs: strings that a YAML serializer could quote or escape incorrectly.
#[cfg(any(test, feature = "testing"))]
pub const AWKWARD_TEXTS: &[&str] = &[
    "",
    "y",
    "N",
    "on",
    "1",
    "0644",
    "1_000",
    "0b1",
    "0X1f",
    "1e3",
    "<<",
    "~",
    "a: b",
    "- x",
    "#no",
    " edge ",
    "---",
    "two\nlines\n",
    "a\n---\nkind: b",
    " a\nb",
    "a\n\n",
    "\n",
    "a\n \nb",
    "a\r\nb",
    "\"\\",
    "\u{1b}[2J",
    "a\u{85}b",
    "a\u{9b}",
    "a\u{2028}b: c",
    "\u{feff}a",
];
