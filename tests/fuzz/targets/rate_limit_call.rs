//! The libFuzzer entry point for `tests::fuzz::fuzz_rate_limit_call`.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| tests::fuzz::fuzz_rate_limit_call(data));
