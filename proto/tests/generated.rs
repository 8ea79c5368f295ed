//! Generates the code in `src/generated/` from the `.proto` files, and checks that the checked-in copy is
//! current.

use std::collections::BTreeSet;
use std::error::Error;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use prost::Message as _;
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, FieldDescriptorProto, FileDescriptorSet};

const FILES: [&str; 16] = [
    "greptime/v1/meta/common.proto",
    "greptime/v1/meta/heartbeat.proto",
    "metasrv/v1/evidence.proto",
    "metasrv/v1/follower.proto",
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

/// Fields that are boxed because many or all steady-state heartbeats omit them. Inline, they would make every request
/// 800 bytes to move, of which about 100 are used.
const BOXED_FIELDS: [&str; 11] = [
    ".greptime.v1.meta.HeartbeatResponse.keyspace_rules",
    ".greptime.v1.meta.HeartbeatRequest.stamp",
    ".greptime.v1.meta.HeartbeatRequest.lease_report",
    ".greptime.v1.meta.HeartbeatResponse.stamp",
    ".greptime.v1.meta.HeartbeatRequest.mailbox_message",
    ".greptime.v1.meta.HeartbeatRequest.info",
    ".greptime.v1.meta.HeartbeatRequest.directory_lock",
    ".greptime.v1.meta.HeartbeatRequest.storage",
    ".greptime.v1.meta.HeartbeatRequest.write_health",
    ".greptime.v1.meta.HeartbeatRequest.follower_set",
    ".greptime.v1.meta.HeartbeatResponse.mailbox_message",
];

/// Messages that keep `Eq` and `Hash`. The generator omits both once a message has a map or a list of messages.
const HASHED_MESSAGES: [&str; 3] =
    [".metasrv.v1.NodeLeaseRecord", ".metasrv.v1.Rebuild", ".metasrv.v1.RecoveryRecord"];

/// Methods that get a default body, as (trait, method), so that `TestMetasrv` and the fake servers need not implement them.
///
/// The generator's own option for defaults does not fit: it applies to all methods, and removes the
/// associated stream types that those servers name.
const METHODS_WITH_DEFAULTS: [(&str, &str); 21] = [
    ("Inspection", "read_log"),
    ("KeyValue", "delete"),
    ("KeyValue", "status"),
    ("Operations", "accept_loss"),
    ("Operations", "confirm_restore"),
    ("Operations", "fencing"),
    ("Operations", "get_balance"),
    ("Operations", "inspect_store"),
    ("Operations", "record_backup"),
    ("Operations", "recover"),
    ("Operations", "retry_regions"),
    ("Operations", "assess_keyspace"),
    ("Operations", "set_balance"),
    ("Operations", "set_followers"),
    ("Operations", "unpin_regions"),
    ("Overview", "list_hot_regions"),
    ("Overview", "read_node_records"),
    ("Supervisor", "certify_crash"),
    ("Supervisor", "leave"),
    ("Supervisor", "offer_storage"),
    ("Supervisor", "report_start_failure"),
];

/// Regenerates the code and compares it with `src/generated/`. The code is checked in so that building the
/// crate needs no generator.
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

/// Generates into `out` the Rust types, the descriptor set for reflection and the golden test, and the
/// message layouts for `metasrv_proto::weight`. Does not need `protoc`.
fn generate(out: &Path) -> Result<(), Box<dyn Error>> {
    let include = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("proto");
    let descriptors = protox::compile(FILES, [include])?;
    std::fs::write(out.join("descriptor.bin"), descriptors.encode_to_vec())?;
    std::fs::write(out.join("shapes.rs"), shapes(&descriptors)?)?;
    let mut code = tonic_prost_build::configure().codec_path("crate::codec::QuietCodec").out_dir(out);
    code = code.btree_map(".metasrv.v1.LastChangeRecord");
    code = code.btree_map(".metasrv.v1.Rebuild").btree_map(".metasrv.v1.RecoverRequest");
    for message in HASHED_MESSAGES {
        code = code.message_attribute(message, "#[derive(Eq, Hash)]");
    }
    for field in BOXED_FIELDS {
        code = code.boxed(field);
    }
    code.compile_fds(descriptors)?;
    let ours = out.join("metasrv.v1.rs");
    std::fs::write(&ours, with_defaults(std::fs::read_to_string(&ours)?)?)?;
    Ok(())
}

/// Gives each method in [`METHODS_WITH_DEFAULTS`] a body that returns `UNIMPLEMENTED`, as a server built
/// without the method would.
fn with_defaults(mut code: String) -> Result<String, Box<dyn Error>> {
    for (service, method) in METHODS_WITH_DEFAULTS {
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

/// Generates an implementation of `Weighed` for each message.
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

/// Returns the Rust expression for a field's `weight::Kind`.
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

/// Converts a protobuf name such as `.metasrv.v1.Region` to its Rust path.
fn path(name: &str) -> String {
    format!("crate{}", name.replace('.', "::"))
}
