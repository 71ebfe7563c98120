//! Enables packed relative relocations for the static musl build. Unpacked relocations add more
//! than a megabyte to the image. Zig, which links for a foreign architecture, refuses the flag.

use std::env::{consts::ARCH, var_os};

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    let is_musl = var_os("CARGO_CFG_TARGET_ENV").is_some_and(|env| env == "musl");
    let is_native = var_os("CARGO_CFG_TARGET_ARCH").is_some_and(|arch| arch == ARCH);
    if is_musl && is_native {
        println!("cargo::rustc-link-arg-bins=-Wl,-z,pack-relative-relocs");
    }
}
