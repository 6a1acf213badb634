//! libFuzzer entry point for [`fuzz::hrana`].
#![no_main]
libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    _ = fuzz::hrana(data);
});
