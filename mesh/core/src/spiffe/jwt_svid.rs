//! The rules for JWT-SVIDs that registries and proxies share. Deterministic, no I/O.

/// The claim with the workload ID. Registries refuse every token that has it.
pub const WORKLOAD_CLAIM: &str = "isthmus_workload";

/// Together, these keep a token within the usual limit of 8 KiB for a header.
const AUDIENCES_MAX: usize = 16;
const AUDIENCE_BYTES_MAX: usize = 2048;

/// Checks the audience of a requested token. The error continues a sentence about that field.
pub fn check_audience(audience: &[String]) -> Result<(), String> {
    if audience.is_empty() || audience.iter().any(|it| it.is_empty() || it.contains(char::is_control)) {
        return Err("is empty or has a control character; name the token's recipient".to_owned());
    }
    if audience.len() > AUDIENCES_MAX || audience.iter().map(String::len).sum::<usize>() > AUDIENCE_BYTES_MAX {
        return Err(format!(
            "may have at most {AUDIENCES_MAX} values, and {AUDIENCE_BYTES_MAX} bytes in all"
        ));
    }
    Ok(())
}
