//! libFuzzer entry point for [`fuzz::mount`].
#![no_main]
libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    _ = fuzz::mount(data);
});
