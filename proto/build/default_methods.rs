//! Gives each method of a server trait a default that returns `UNIMPLEMENTED`, so that a server written against an
//! earlier release still compiles. tonic's `generate_default_stubs` would also remove the traits' stream types.

const BODY: &str = r#" { drop(request); Err(tonic::Status::unimplemented("this server lacks the method")) }"#;

/// Rewrites generated code, in which only the methods of traits begin a line with `async fn`.
pub(crate) fn add(code: &str) -> String {
    let (mut rewritten, mut is_in_signature) = (String::new(), false);
    for line in code.lines() {
        is_in_signature |= line.trim_start().starts_with("async fn ");
        match line.strip_suffix(';').filter(|_| is_in_signature) {
            Some(signature) => rewritten.extend([signature, BODY, "\n"]),
            None => rewritten.extend([line, "\n"]),
        }
        is_in_signature &= !line.ends_with([';', '{', '}']);
    }
    rewritten
}
