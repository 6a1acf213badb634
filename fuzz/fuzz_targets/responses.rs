//! libFuzzer entry point for [`fuzz::responses`].
#![no_main]
libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    _ = fuzz::responses(data);
});
