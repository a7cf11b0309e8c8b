//! Finds the modules of a crate and the paths that their production code refers to.

use std::collections::BTreeMap;

/// One source file, without its test code.
pub(crate) struct ModuleSource<'a> {
    pub(crate) file: String,
    /// The module's path, relative to the crate root.
    pub(crate) path: Vec<&'a str>,
    /// The child modules that the file declares with `mod name;`.
    pub(crate) children: Vec<&'a str>,
    pub(crate) references: Vec<PathReference<'a>>,
}

/// A leaf of a `use` tree, or an inline path that begins with `crate` or `super`.
pub(crate) struct PathReference<'a> {
    /// The referenced path, relative to the crate root. Another crate appears as if it were a child module.
    pub(crate) path: Vec<&'a str>,
    /// The name that a top-level `use` binds.
    pub(crate) imported_as: Option<&'a str>,
}

/// Follows the `mod` declarations from `lib.rs`, so files that only tests declare are left out.
pub(crate) fn read_crate<'a>(sources: &'a BTreeMap<String, String>, src: &str) -> Vec<ModuleSource<'a>> {
    let (mut modules, mut pending) = (Vec::new(), vec![Vec::new()]);
    while let Some(path) = pending.pop() {
        let name = if path.is_empty() { "lib" } else { &path.join("/") };
        let file = format!("{src}/{name}.rs");
        assert!(sources.contains_key(&file), "{file} is declared but not found");
        let module = read_module(&strip_test_items(&tokenize(&sources[&file])), file, path);
        pending.extend(module.children.iter().map(|child| [&*module.path, &[*child]].concat()));
        modules.push(module);
    }
    modules
}

/// The innermost file that `path` spells out.
pub(crate) fn find_named_module<'a>(modules: &'a [ModuleSource<'a>], path: &[&str]) -> &'a ModuleSource<'a> {
    let enclosing = modules.iter().filter(|module| path.starts_with(&module.path));
    enclosing
        .max_by_key(|module| module.path.len())
        .expect("the root encloses every path")
}

/// The file that defines what `path` names, however it is re-exported.
pub(crate) fn find_defining_module<'a>(modules: &'a [ModuleSource<'a>], path: &[&str]) -> &'a ModuleSource<'a> {
    let module = find_named_module(modules, path);
    let Some((name, rest)) = path[module.path.len()..].split_first() else {
        return module;
    };
    let import = module.references.iter().find(|import| import.imported_as == Some(name));
    // `use anyhow::anyhow` would lead back to itself.
    match import.filter(|import| !import.path.starts_with(&path[..=module.path.len()])) {
        Some(import) => find_defining_module(modules, &[&import.path, rest].concat()),
        None => module,
    }
}

fn read_module<'a>(mut tokens: &[&'a str], file: String, path: Vec<&'a str>) -> ModuleSource<'a> {
    let (mut children, mut references) = (Vec::new(), Vec::new());
    // One entry per open brace, with the name if it opens an inline module.
    let mut blocks: Vec<Option<&str>> = Vec::new();
    while let [token, rest @ ..] = tokens {
        tokens = match tokens {
            ["mod", name, ";", rest @ ..] => {
                children.push(*name);
                rest
            }
            ["mod", name, "{", rest @ ..] => {
                blocks.push(Some(name));
                rest
            }
            ["use", ..] | ["crate" | "super", "::", ..] => {
                let is_use = *token == "use";
                let scope = path.iter().chain(blocks.iter().flatten()).copied().collect();
                let tree = if is_use { rest } else { tokens };
                parse_use_tree(tree, scope, is_use && blocks.is_empty(), &mut references)
            }
            ["{", ..] => {
                blocks.push(None);
                rest
            }
            ["}", ..] => {
                blocks.pop();
                rest
            }
            _ => rest,
        };
    }
    ModuleSource {
        file,
        path,
        children,
        references,
    }
}

/// Resolves the path or `use` tree at the start of `tokens` against `path`. Returns the tokens after it.
fn parse_use_tree<'a, 't>(
    mut tokens: &'t [&'a str],
    mut path: Vec<&'a str>,
    binds_name: bool,
    found: &mut Vec<PathReference<'a>>,
) -> &'t [&'a str] {
    while let [segment, rest @ ..] = tokens {
        tokens = rest;
        match *segment {
            "{" => {
                while tokens.first().is_some_and(|token| *token != "}") {
                    tokens = parse_use_tree(tokens, path.clone(), binds_name, found);
                    tokens = tokens.strip_prefix(&[","]).unwrap_or(tokens);
                }
                return tokens.get(1..).unwrap_or_default();
            }
            "crate" => path.clear(),
            "super" => path.truncate(path.len().saturating_sub(1)),
            "self" => {}
            name => path.push(name),
        }
        let Some(rest) = tokens.strip_prefix(&["::"]) else {
            break;
        };
        tokens = rest;
    }
    let (name, rest) = match tokens {
        ["as", alias, rest @ ..] => (Some(*alias), rest),
        _ => (path.last().copied(), tokens),
    };
    let imported_as = name.filter(|_| binds_name);
    found.push(PathReference { path, imported_as });
    rest
}

/// Removes each item, field and statement that has `#[cfg(test)]`.
fn strip_test_items<'a>(mut tokens: &[&'a str]) -> Vec<&'a str> {
    let mut kept = Vec::new();
    while let [token, rest @ ..] = tokens {
        if let Some(item) = tokens.strip_prefix(&["#", "[", "cfg", "(", "test", ")", "]"]) {
            tokens = &item[count_item_tokens(item)..];
        } else {
            kept.push(*token);
            tokens = rest;
        }
    }
    kept
}

fn count_item_tokens(tokens: &[&str]) -> usize {
    let (mut depth, mut is_field) = (0, true);
    for (at, token) in tokens.iter().enumerate() {
        match (*token, depth) {
            ("fn" | "impl" | "struct" | "enum" | "type" | "const" | "static" | "let", 0) => is_field = false,
            (",", 0) if is_field => return at + 1,
            (";", 0) | ("}", 1) => return at + 1,
            (")" | "]" | "}", 0) => return at,
            ("(" | "[" | "{", _) => depth += 1,
            (")" | "]" | "}", _) => depth -= 1,
            _ => {}
        }
    }
    tokens.len()
}

/// Splits source into words, `::` and single characters. Drops comments and literals.
fn tokenize(text: &str) -> Vec<&str> {
    let (mut tokens, mut rest) = (Vec::new(), text.trim_start());
    while let Some(first) = rest.chars().next() {
        let length = comment_or_literal_length(rest).unwrap_or_else(|| {
            let word = rest.find(|c: char| !c.is_alphanumeric() && c != '_');
            let symbol = if rest.starts_with("::") { 2 } else { first.len_utf8() };
            let length = word.unwrap_or(rest.len()).max(symbol);
            tokens.push(&rest[..length]);
            length
        });
        rest = rest[length..].trim_start();
    }
    tokens
}

fn comment_or_literal_length(text: &str) -> Option<usize> {
    let through = |start: usize, end: &str| Some(start + text[start..].find(end)? + end.len());
    if let Some(raw) = text.strip_prefix("br").or_else(|| text.strip_prefix('r')) {
        let (hashes, body) = raw.split_at(raw.find(|c| c != '#')?);
        return through(text.len() - body.strip_prefix('"')?.len(), &format!("\"{hashes}"));
    }
    match text.as_bytes() {
        [b'/', b'/', ..] => through(2, "\n").or(Some(text.len())),
        [b'/', b'*', ..] => through(2, "*/"),
        [b'\'', b'\\', ..] => through(3, "'"),
        // A lifetime has no closing quote.
        [b'\'', ..] => text
            .char_indices()
            .nth(2)
            .filter(|(_, c)| *c == '\'')
            .map(|(at, _)| at + 1),
        [b'"', body @ ..] => {
            let mut at = 0;
            while *body.get(at)? != b'"' {
                at += if body[at] == b'\\' { 2 } else { 1 };
            }
            Some(at + 2)
        }
        _ => None,
    }
}
