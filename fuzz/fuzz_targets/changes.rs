//! libFuzzer entry point for [`fuzz::changes`].
#![no_main]
libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    _ = fuzz::changes(data);
});
