//! Compiles the `.proto` files without protoc.
//!
//! Fields of type `RecordBatch` or `Records` are compiled as `bytes`. The wire encoding is the
//! same, so records pass through Pyramid without being decoded and re-encoded. Other clients
//! compile the files unmodified, and a test checks that they can decode the responses.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::fmt::Write as _;

use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, FileDescriptorSet};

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

/// The service that applications implement. All others get bounds for their requests.
const APPLICATION_SERVICE: &str = "Consumer";

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=proto");
    let unmodified = protox::compile(FILES, ["proto"])?;

    let out = std::path::PathBuf::from(std::env::var_os("OUT_DIR").ok_or("cargo sets OUT_DIR")?);
    // The files of an earlier run would hide that a package has been renamed or removed.
    std::fs::remove_dir_all(&out)?;
    std::fs::create_dir(&out)?;
    let mut opaque = unmodified.clone();
    make_opaque(&mut opaque);
    std::fs::write(out.join("bounds.rs"), generate_bounds(&opaque)?)?;
    tonic_prost_build::configure()
        .codec_path("crate::codec::BoundedCodec")
        .bytes(".")
        .boxed(".pyramid.v1.Refusal.detail.missing_permission")
        .btree_map(".pyramid.v1.PushRequest")
        .btree_map(".pyramid.v1.CursorUpdate")
        .skip_debug(SECRET)
        .compile_fds(opaque)?;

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

/// Generates the part of `src/bounds.rs` that follows from the `.proto` files.
fn generate_bounds(files: &FileDescriptorSet) -> Result<String, Box<dyn Error>> {
    let mut messages = BTreeMap::new();
    let mut requests = BTreeSet::new();
    let mut unchecked = BTreeSet::new();
    let mut methods = String::new();
    let mut decoders = String::new();
    for file in &files.file {
        let package = file.package();
        for message in &file.message_type {
            let path = format!(".{package}.{}", message.name());
            for nested in &message.nested_type {
                messages.insert(format!("{path}.{}", nested.name()), nested);
            }
            messages.insert(path, message);
        }
        for service in &file.service {
            for method in &service.method {
                let request = method.input_type();
                unchecked.insert(method.output_type());
                if service.name() == APPLICATION_SERVICE {
                    unchecked.insert(request);
                    continue;
                }
                requests.insert(request);
                let path = format!("/{package}.{}/{}", service.name(), method.name());
                writeln!(methods, "({path:?}, &{}),", const_name(request))?;
                writeln!(decoders, "decode_any::<pb::{}>,", type_name(request))?;
            }
        }
    }
    let mut code = format!(
        "/// The path of every method that Pyramid serves, with the schema of its requests.\n\
         pub static METHODS: &[(&str, &Schema)] = &[{methods}];\n\
         /// The decoders of the requests in [`METHODS`], for tests that measure them.\n\
         #[doc(hidden)] pub const DECODERS: &[AnyDecoder] = &[{decoders}];\n"
    );
    for path in requests.union(&unchecked) {
        let check = if requests.contains(path) {
            let schema = const_name(path);
            format!(
                "fn check(bytes: &[u8]) -> Result<(), Status> {{ {schema}.check(bytes)?; Ok(()) }}"
            )
        } else {
            String::new()
        };
        writeln!(
            code,
            "impl Bounded for pb::{} {{ {check} }}",
            type_name(path)
        )?;
    }
    let mut pending = Vec::from_iter(requests);
    while let Some(path) = pending.pop() {
        if let Some(message) = messages.remove(path) {
            pending.extend(message.field.iter().map(|field| field.type_name()));
            write_schema(&mut code, message)?;
        }
    }
    Ok(code)
}

fn write_schema(code: &mut String, message: &DescriptorProto) -> std::fmt::Result {
    let name = message.name();
    let size = if message.options.as_ref().is_some_and(|it| it.map_entry()) {
        "MAP_ENTRY_BYTES".to_owned()
    } else {
        format!("size_of::<pb::{name}>()")
    };
    let constant = const_name(name);
    writeln!(code, "/// The bounds of `{name}`.")?;
    writeln!(
        code,
        "pub const {constant}: Schema = Schema::new({name:?}, {size}, &["
    )?;
    for field in &message.field {
        let key = format!("{name}.{}", field.name());
        let count_max = if field.label() == Label::Repeated {
            format!("count_max!({key})")
        } else {
            "1".to_owned()
        };
        let kind = match field.r#type() {
            Type::String => format!("Text(len_max!({key}))"),
            Type::Bytes => format!("Bytes(len_max!({key}))"),
            Type::Message | Type::Group => format!("Message(&{})", const_name(field.type_name())),
            Type::Fixed32 | Type::Sfixed32 | Type::Float => "Number(WireType::ThirtyTwoBit)".into(),
            Type::Fixed64 | Type::Sfixed64 | Type::Double => {
                "Number(WireType::SixtyFourBit)".into()
            }
            Type::Bool
            | Type::Enum
            | Type::Int32
            | Type::Int64
            | Type::Sint32
            | Type::Sint64
            | Type::Uint32
            | Type::Uint64 => "Number(WireType::Varint)".into(),
        };
        writeln!(
            code,
            "Field::new({:?}, {}, {count_max}, Kind::{kind}),",
            field.name(),
            field.number()
        )?;
    }
    writeln!(code, "]);")
}

/// Turns `.pyramid.v1.ReadRequest` into `ReadRequest`.
fn type_name(path: &str) -> &str {
    path.rsplit_once('.').map_or(path, |(_, name)| name)
}

/// Turns `.pyramid.v1.ReadRequest` into `READ_REQUEST`.
fn const_name(path: &str) -> String {
    let mut name = String::new();
    for letter in type_name(path).chars() {
        if letter.is_ascii_uppercase() && !name.is_empty() {
            name.push('_');
        }
        name.push(letter.to_ascii_uppercase());
    }
    name
}
