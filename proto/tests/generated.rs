//! The code in `src/generated/`, made of the `.proto` files.

use std::collections::BTreeSet;
use std::error::Error;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use prost::Message as _;
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, FieldDescriptorProto, FileDescriptorSet};

const FILES: [&str; 15] = [
    "greptime/v1/meta/common.proto",
    "greptime/v1/meta/heartbeat.proto",
    "metasrv/v1/evidence.proto",
    "metasrv/v1/instruction.proto",
    "metasrv/v1/record.proto",
    "metasrv/v1/region_set.proto",
    "metasrv/v1/admin.proto",
    "metasrv/v1/inspection.proto",
    "metasrv/v1/key_value.proto",
    "metasrv/v1/replica.proto",
    "metasrv/v1/operations.proto",
    "metasrv/v1/routes.proto",
    "metasrv/v1/keyspace.proto",
    "metasrv/v1/verdict.proto",
    "metasrv/v1/overview.proto",
];

/// What a steady heartbeat has not. Each one is kept in place otherwise, also where it is absent: a request of 800 bytes, moved
/// from hand to hand, of which a hundred say something.
const SELDOM: [&str; 5] = [
    ".greptime.v1.meta.HeartbeatRequest.mailbox_message",
    ".greptime.v1.meta.HeartbeatRequest.info",
    ".greptime.v1.meta.HeartbeatRequest.directory_lock",
    ".greptime.v1.meta.HeartbeatRequest.storage",
    ".greptime.v1.meta.HeartbeatResponse.mailbox_message",
];

/// Methods that a service gained after it was released, with their traits. Each has a default, so that a server of that time still compiles.
/// The generator's own defaults are for all methods, and take the types of streams out of the traits, which such a server names.
const LATER: [(&str, &str); 7] = [
    ("Inspection", "read_log"),
    ("KeyValue", "delete"),
    ("KeyValue", "status"),
    ("Operations", "accept_loss"),
    ("Operations", "confirm_restore"),
    ("Operations", "fencing"),
    ("Supervisor", "leave"),
];

/// Goal: what is compiled is what the `.proto` files say, though nobody has to generate code to build this crate. Method: it is generated
/// anew and compared.
#[test]
fn the_generated_code_is_that_of_the_proto_files() -> Result<(), Box<dyn Error>> {
    let kept = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("src/generated");
    let place = tempfile::tempdir()?;
    generate(place.path())?;
    let mut differ = Vec::new();
    for file in std::fs::read_dir(place.path())? {
        let file = file?;
        let (new, old) = (std::fs::read(file.path())?, std::fs::read(kept.join(file.file_name())));
        if !old.is_ok_and(|old| old == new) {
            differ.push(file.file_name());
            if std::env::var_os("UPDATE_GENERATED").is_some() {
                std::fs::write(kept.join(file.file_name()), new)?;
            }
        }
    }
    assert!(
        differ.is_empty() || std::env::var_os("UPDATE_GENERATED").is_some(),
        "{differ:?} in {} are not what the .proto files say. Write them again by: UPDATE_GENERATED=1 cargo test -p metasrv-proto",
        kept.display()
    );
    Ok(())
}

/// Writes the types, the descriptor set that reflection and the golden test read, and the shapes of all messages, by which a request
/// is weighed before it is decoded. Needs no protoc.
fn generate(out: &Path) -> Result<(), Box<dyn Error>> {
    let include = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("proto");
    let descriptors = protox::compile(FILES, [include])?;
    std::fs::write(out.join("descriptor.bin"), descriptors.encode_to_vec())?;
    std::fs::write(out.join("shapes.rs"), shapes(&descriptors)?)?;
    let mut code = tonic_prost_build::configure().codec_path("crate::codec::QuietCodec").out_dir(out);
    for field in SELDOM {
        code = code.boxed(field);
    }
    code.compile_fds(descriptors)?;
    let ours = out.join("metasrv.v1.rs");
    std::fs::write(&ours, with_defaults(std::fs::read_to_string(&ours)?)?)?;
    Ok(())
}

/// Gives each method of [`LATER`] a body. It answers as a server does that was built without it.
fn with_defaults(mut code: String) -> Result<String, Box<dyn Error>> {
    for (service, method) in LATER {
        let after = |from: usize, text: &str| {
            code[from..].find(text).map(|at| from + at).ok_or(format!("{service} has no method {method}"))
        };
        let signature = after(after(0, &format!("pub trait {service}:"))?, &format!("async fn {method}("))?;
        let end = after(signature, ";")?;
        let answer = format!("Err(tonic::Status::unimplemented(\"{service}::{method} is not implemented\"))");
        code.replace_range(end..=end, &format!(" {{\n            {answer}\n        }}"));
    }
    Ok(code)
}

/// An implementation of `Weighed` for each message.
fn shapes(descriptors: &FileDescriptorSet) -> Result<String, Box<dyn Error>> {
    let calls = descriptors.file.iter().flat_map(|file| &file.service).flat_map(|service| &service.method);
    let requests: BTreeSet<&str> = calls.map(|call| call.input_type()).collect();
    let mut code = String::new();
    for file in &descriptors.file {
        for message in &file.message_type {
            let name = format!(".{}.{}", file.package(), message.name());
            let (mut fields, mut lists) = (String::new(), String::new());
            for field in &message.field {
                let kind = kind(message, field)?;
                if kind.starts_with("Kind::Messages") {
                    writeln!(
                        lists,
                        "if list == {} {{ self.{}.reserve_exact(entries); }}",
                        field.number(),
                        field.name()
                    )?;
                }
                write!(
                    fields,
                    "Field {{ number: {}, name: {:?}, kind: {kind} }}, ",
                    field.number(),
                    field.name()
                )?;
            }
            if !lists.is_empty() {
                lists = format!("fn reserve(&mut self, list: u32, entries: usize) {{ {lists}}}");
            }
            writeln!(
                code,
                "impl Weighed for {} {{ const SHAPE: &'static Shape = &Shape {{ size: size_of::<Self>(), fields: &[{fields}] }}; \
                 const IS_REQUEST: bool = {}; {lists} }}",
                path(&name),
                requests.contains(name.as_str())
            )?;
        }
    }
    Ok(code)
}

/// What a field makes in memory.
fn kind(message: &DescriptorProto, field: &FieldDescriptorProto) -> Result<String, Box<dyn Error>> {
    let is_map = message.nested_type.iter().any(|nested| {
        let is_entry = nested.options.as_ref().is_some_and(|options| options.map_entry());
        is_entry && field.type_name().ends_with(&format!(".{}.{}", message.name(), nested.name()))
    });
    let repeated = field.label() == Label::Repeated;
    Ok(match field.r#type() {
        Type::Message if is_map => "Kind::Map".to_owned(),
        Type::Message
            if message.nested_type.iter().any(|nested| field.type_name().ends_with(nested.name())) =>
        {
            return Err(
                format!("{}.{}: give its message a place of its own", message.name(), field.name()).into()
            );
        }
        Type::Message => {
            let kind = if repeated { "Messages" } else { "Message" };
            format!("Kind::{kind}(<{} as Weighed>::SHAPE)", path(field.type_name()))
        }
        Type::Group => return Err(format!("{}.{}: no groups", message.name(), field.name()).into()),
        Type::String | Type::Bytes if repeated => "Kind::Texts".to_owned(),
        Type::String | Type::Bytes => "Kind::Text".to_owned(),
        _ if repeated => "Kind::Numbers".to_owned(),
        _ => "Kind::Number".to_owned(),
    })
}

/// `.metasrv.v1.Region` in Rust.
fn path(name: &str) -> String {
    format!("crate{}", name.replace('.', "::"))
}
