//! Renders the chart's templates without Helm. Supports the subset of Go templates that they use: values
//! (`.Values.region`), strings, `|`, parentheses, a few functions, `if … else … end`, `define`, `include` and `{{-`.
//! Anything else is an error with file and line, so the output cannot differ from Helm's. Deterministic, no I/O.

use std::collections::BTreeMap;

use mesh::{input::escape_chars, yaml::needs_escape};
use serde_json::{Map, Value};

use super::InstallError;

/// The text of each `define`. It is rendered only once, because `include` always passes the root scope.
pub(super) type NamedTemplates = BTreeMap<String, String>;

/// Evaluates every `{{ … }}` action in `text` against `scope`, and adds its definitions to `named`.
pub(super) fn render_template(
    file: &'static str,
    text: &str,
    scope: &Value,
    named: &mut NamedTemplates,
) -> Result<String, InstallError> {
    let mut template = TemplateContext {
        file,
        line: 1,
        scope,
        named,
    };
    let mut blocks: Vec<OpenBlock<'_>> = Vec::new();
    let mut rendered = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once("{{") {
        template.line += before.matches('\n').count();
        let unclosed = || template.error_at_line("{{ has no closing }}".to_owned());
        let (action, after) = after.split_once("}}").ok_or_else(unclosed)?;
        rest = after;
        let (action, before) = match action.strip_prefix("- ") {
            Some(action) => (action, before.trim_end()),
            None => (action, before),
        };
        let shown = blocks.iter().all(|block| block.shown);
        if shown {
            rendered.push_str(before);
        }
        let words = split_words(action);
        match (words.first().copied(), blocks.last_mut()) {
            // Do not evaluate conditions in skipped blocks: their values may not exist.
            (Some("if"), _) => blocks.push(OpenBlock {
                shown: shown && is_truthy(&template.eval_pipeline(&words[1..])?),
                line: template.line,
                defines: None,
            }),
            (Some("define"), None) if words.len() == 2 => blocks.push(OpenBlock {
                shown: true,
                line: template.line,
                defines: Some((words[1].trim_matches('"'), rendered.len())),
            }),
            (Some("else"), Some(block)) if words.len() == 1 => block.shown = !block.shown,
            (Some("end"), Some(_)) if words.len() == 1 => {
                if let Some((name, start)) = blocks.pop().and_then(|block| block.defines) {
                    template.named.insert(name.to_owned(), rendered.split_off(start));
                }
            }
            _ if shown => rendered.push_str(&template.scalar_to_string(&template.eval_pipeline(&words)?)?),
            _ => {}
        }
        template.line += action.matches('\n').count();
    }
    if let Some(block) = blocks.last() {
        template.line = block.line;
        let keyword = if block.defines.is_some() { "define" } else { "if" };
        return Err(template.error_at_line(format!("{keyword} has no matching end")));
    }
    rendered.push_str(rest);
    Ok(rendered)
}

/// An open `if` or `define` block.
struct OpenBlock<'a> {
    shown: bool,
    line: usize,
    /// The name of a `define`, and where its text begins in the output.
    defines: Option<(&'a str, usize)>,
}

struct TemplateContext<'a> {
    file: &'static str,
    line: usize,
    scope: &'a Value,
    named: &'a mut NamedTemplates,
}

impl TemplateContext<'_> {
    fn error_at_line(&self, fault: String) -> InstallError {
        InstallError::Template {
            file: self.file,
            line: self.line,
            fault,
        }
    }

    /// `.Values.image.tag | default .Chart.AppVersion | quote`: each result is the last operand of the next function.
    fn eval_pipeline(&self, words: &[&str]) -> Result<Value, InstallError> {
        let mut result = None;
        for command in words.split(|word| *word == "|") {
            let Some((&first, others)) = command.split_first() else {
                return Err(self.error_at_line("a value or function is missing".to_owned()));
            };
            if let ("include", [name, "."], None) = (first, others, &result) {
                let text = self.named.get(name.trim_matches('"'));
                let text = text.ok_or_else(|| self.error_at_line(format!("{name} is not defined")))?;
                result = Some(text.as_str().into());
                continue;
            }
            let operands = others.iter().map(|word| self.eval_operand(word));
            let mut operands = operands.collect::<Result<Vec<_>, _>>()?;
            operands.extend(result.take());
            let is_value = first.starts_with(['.', '"', '(']) && operands.is_empty();
            result = Some(if is_value {
                self.eval_operand(first)?
            } else {
                self.call_function(first, &operands)?
            });
        }
        Ok(result.unwrap_or_default())
    }

    fn eval_operand(&self, word: &str) -> Result<Value, InstallError> {
        if let Some(inner) = word.strip_prefix('(').and_then(|word| word.strip_suffix(')')) {
            return self.eval_pipeline(&split_words(inner));
        }
        if let Some(text) = word.strip_prefix('"') {
            return Ok(text.trim_end_matches('"').into());
        }
        if let Ok(number) = word.parse::<i64>() {
            return Ok(number.into());
        }
        match self.scope.pointer(&word.replace('.', "/")) {
            Some(value) if word.starts_with('.') => Ok(value.clone()),
            _ => Err(self.error_at_line(format!("{word} is not defined"))),
        }
    }

    fn call_function(&self, function: &str, operands: &[Value]) -> Result<Value, InstallError> {
        Ok(match (function, operands) {
            ("default", [default, value]) => if is_truthy(value) { value } else { default }.clone(),
            ("not", [value]) => (!is_truthy(value)).into(),
            ("and", [one, other]) => if is_truthy(one) { other } else { one }.clone(),
            ("or", [one, other]) => if is_truthy(one) { one } else { other }.clone(),
            ("dict", []) => Map::new().into(),
            ("dict", [Value::String(key), value]) => Map::from_iter([(key.clone(), value.clone())]).into(),
            // Only for maps that have no nested map in common. The first map wins.
            ("merge", [_, _, ..]) if operands.iter().all(Value::is_object) => {
                let maps = operands.iter().rev().filter_map(Value::as_object);
                Map::from_iter(maps.flat_map(Map::clone)).into()
            }
            ("eq", [one, other]) => (one == other).into(),
            ("ne", [one, other]) => (one != other).into(),
            ("div", [Value::Number(sum), Value::Number(by)]) => {
                let parts = sum.as_i64().zip(by.as_i64()).and_then(|(sum, by)| sum.checked_div(by));
                let error = || self.error_at_line(format!("{sum} cannot be divided by {by}"));
                parts.ok_or_else(error)?.into()
            }
            ("quote", [value]) => to_yaml_safe_json(&self.scalar_to_string(value)?.into()),
            ("toJson", [value]) => to_yaml_safe_json(value),
            ("printf", [Value::String(format), values @ ..]) if format.matches("%s").count() == values.len() => {
                let mut parts = format.split("%s");
                let mut text = parts.next().unwrap_or_default().to_owned();
                for (value, part) in values.iter().zip(parts) {
                    text = text + &self.scalar_to_string(value)? + part;
                }
                text.into()
            }
            ("fail", [text]) => return Err(InstallError::Refused(self.scalar_to_string(text)?)),
            (_, operands) => {
                let fault = format!("there is no function {function} for {} operands", operands.len());
                return Err(self.error_at_line(fault));
            }
        })
    }

    fn scalar_to_string(&self, value: &Value) -> Result<String, InstallError> {
        match value {
            Value::String(text) => Ok(text.clone()),
            Value::Bool(_) | Value::Number(_) => Ok(value.to_string()),
            _ => Err(self.error_at_line(format!("{value} is not a string; add | toJson"))),
        }
    }
}

/// Encodes a value as JSON text that a YAML parser reads as the same value.
fn to_yaml_safe_json(value: &Value) -> Value {
    escape_chars(&value.to_string(), needs_escape).into()
}

/// Go's truthiness: empty and zero values are false.
fn is_truthy(value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::Bool(flag) => *flag,
        Value::Number(number) => number.as_f64() != Some(0.0),
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        Value::Object(fields) => !fields.is_empty(),
    }
}

/// Splits at white space, but not inside quotes or parentheses.
fn split_words(action: &str) -> Vec<&str> {
    let (mut quoted, mut depth) = (false, 0);
    let ends = |letter: char| {
        quoted ^= letter == '"';
        if !quoted {
            depth += i32::from(letter == '(') - i32::from(letter == ')');
        }
        letter.is_whitespace() && !quoted && depth == 0
    };
    action.split(ends).filter(|word| !word.is_empty()).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn render_test_template(text: &str) -> Result<String, InstallError> {
        let scope = json!({"Values": {"name": "eu", "none": "", "n": 3, "zero": 0, "yes": true, "map": {"a": [1, "b c"]}, "empty": {}}});
        render_template("test.yaml", text, &scope, &mut NamedTemplates::new())
    }

    #[test]
    fn supported_syntax_renders_like_go() {
        for (text, expected) in [
            ("a: {{ .Values.name }}\n", "a: eu\n"),
            ("a: {{ .Values.n | quote }}", "a: \"3\""),
            ("a: {{ .Values.map | toJson }}", "a: {\"a\":[1,\"b c\"]}"),
            ("a: {{ .Values.none | default .Values.name | quote }}", "a: \"eu\""),
            ("a: {{ .Values.none | default \"b  c\" }}", "a: b  c"),
            ("a\n{{- if .Values.yes }}\nb\n{{- end }}\nc", "a\nb\nc"),
            ("a\n{{- if .Values.zero }}\nb\n{{- else }}\nd\n{{- end }}\nc", "a\nd\nc"),
            (
                "{{ if not .Values.empty }}a{{ if .Values.none }}b{{ else }}c{{ end }}d{{ end }}",
                "acd",
            ),
            (
                "{{ if .Values.none }}{{ .Values.missing }}{{ if .Values.missing }}{{ else }}x{{ end }}{{ end }}",
                "",
            ),
            ("{{ .Values.name | printf \"%s:%s!\" \"%s\" }}", "%s:eu!"),
            ("{{ and (eq .Values.name \"eu\") (or .Values.none \"a) b\") }}", "a) b"),
            ("{{ merge (dict \"a\" \"x\") .Values.map | toJson }}", "{\"a\":\"x\"}"),
            (
                "a\n{{- define \"n\" }}{{ if .Values.yes }}{{ .Values.n }}{{ end }}!{{ end }} {{ include \"n\" . | quote }}",
                "a \"3!\"",
            ),
            ("{{ (default (dict) .Values.none) | toJson }}", "{}"),
            ("{{ div 100 .Values.n }}", "33"),
            ("{{ if ne .Values.name \"eu\" }}a{{ else }}b{{ end }}", "b"),
        ] {
            assert_eq!(render_test_template(text).as_deref(), Ok(expected), "{text}");
        }
    }

    #[test]
    fn unsupported_syntax_is_rejected_with_line_number() {
        for (text, expected) in [
            ("\n{{ .Values.nam }}", "2: .Values.nam is not defined"),
            (
                "\n\n{{ range .Values.map }}",
                "3: there is no function range for 1 operands",
            ),
            (
                "{{ .Values.map }}",
                "1: {\"a\":[1,\"b c\"]} is not a string; add | toJson",
            ),
            ("a\n{{ if .Values.yes }}\n\n", "2: if has no matching end"),
            ("{{ include \"n\" . }}", "1: \"n\" is not defined"),
            ("{{ define \"n\" }}", "1: define has no matching end"),
            ("{{ end }}", "1: there is no function end for 0 operands"),
            ("{{ .Values.name -}}", "1: - is not defined"),
            ("{{ .Values.name", "1: {{ has no closing }}"),
        ] {
            let error = render_test_template(text).unwrap_err().to_string();
            assert_eq!(
                error,
                format!("deploy/helm/isthmus/templates/test.yaml:{expected}"),
                "{text}"
            );
        }
        let refused = InstallError::Refused("the region has no name".to_owned());
        assert_eq!(
            render_test_template("{{- fail \"the region has no name\" }}"),
            Err(refused)
        );
    }
}
