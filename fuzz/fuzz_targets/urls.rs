//! libFuzzer entry point for [`fuzz::urls`].
#![no_main]
libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    _ = fuzz::urls(data);
});
