//! Enables packed relative relocations for the static musl build. Unpacked relocations add more
//! than a megabyte to the image. Linkers without support ignore the flag.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    if std::env::var_os("CARGO_CFG_TARGET_ENV").is_some_and(|env| env == "musl") {
        println!("cargo::rustc-link-arg-bins=-Wl,-z,pack-relative-relocs");
    }
}
