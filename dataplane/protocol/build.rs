//! Compiles the `.proto` files without protoc.
//!
//! Fields of type `RecordBatch` or `Records` are compiled as `bytes`. The wire encoding is the
//! same, so records pass through Pyramid without being decoded and re-encoded. Other clients
//! compile the files unmodified, and a test checks that they can decode the responses.

use std::error::Error;

use prost_types::{DescriptorProto, FileDescriptorSet, field_descriptor_proto::Type};

const FILES: [&str; 8] = [
    "pyramid/v1/types.proto",
    "pyramid/v1/writer.proto",
    "pyramid/v1/push.proto",
    "pyramid/v1/local.proto",
    "pyramid/v1/admin.proto",
    "pyramid/v1/raft.proto",
    "pyramid/v1/issuer.proto",
    "pyramid/stored/v1/stored.proto",
];

/// Messages that are passed around in encoded form.
const OPAQUE: [&str; 2] = [".pyramid.v1.RecordBatch", ".pyramid.v1.Records"];

/// Messages that contain plaintext keys. `src/pb.rs` gives them a redacting `Debug`.
const SECRET: [&str; 2] = ["pyramid.v1.ChunkLocation", "pyramid.stored.v1.StreamKey"];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=proto");
    let unmodified = protox::compile(FILES, ["proto"])?;

    let mut opaque = unmodified.clone();
    make_opaque(&mut opaque);
    tonic_prost_build::configure()
        .bytes(".")
        .btree_map(".pyramid.v1.PushRequest")
        .btree_map(".pyramid.v1.CursorUpdate")
        .skip_debug(SECRET)
        .compile_fds(opaque)?;

    let out = std::path::PathBuf::from(std::env::var_os("OUT_DIR").ok_or("cargo sets OUT_DIR")?);
    let mut local = protox::Compiler::new(["proto"])?;
    local
        .include_imports(true)
        .open_file("pyramid/v1/local.proto")?;
    std::fs::write(out.join("local.bin"), local.encode_file_descriptor_set())?;

    // Generate the unmodified messages too, for the compatibility tests.
    let out = out.join("unmodified");
    std::fs::create_dir_all(&out)?;
    tonic_prost_build::configure()
        .out_dir(out)
        .compile_fds(unmodified)?;
    Ok(())
}

fn make_opaque(files: &mut FileDescriptorSet) {
    for file in &mut files.file {
        for message in &mut file.message_type {
            make_fields_opaque(message);
        }
    }
}

fn make_fields_opaque(message: &mut DescriptorProto) {
    for field in &mut message.field {
        if OPAQUE.contains(&field.type_name()) {
            field.set_type(Type::Bytes);
            field.type_name = None;
        }
    }
    for nested in &mut message.nested_type {
        make_fields_opaque(nested);
    }
}
