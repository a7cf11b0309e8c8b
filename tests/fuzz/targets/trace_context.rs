//! The libFuzzer entry point for `tests::fuzz::fuzz_trace_context`.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| tests::fuzz::fuzz_trace_context(data));
