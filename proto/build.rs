//! Generates the gRPC code without protoc: protox compiles the .proto files to a descriptor set, from which the
//! generator of tonic or, with `--cfg madsim`, of the simulated tonic creates Rust code.

use std::{collections::BTreeSet, env, error::Error, fs, path::PathBuf};

use prost::Message as _;
use protox::prost_reflect::{DescriptorPool, Kind, MessageDescriptor};

const FILES: [&str; 4] =
    ["verdict/v1/verdict.proto", "verdict/v1/doctor.proto", "verdict/v1/points.proto", "verdict/peer/v1/peer.proto"];
const ROOT: &str = "proto";

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed={ROOT}");
    println!("cargo::rustc-check-cfg=cfg(madsim)");
    let descriptors = protox::compile(FILES, [ROOT])?;
    let path = PathBuf::from(env::var("OUT_DIR")?).join("verdict.descriptors");
    fs::write(&path, descriptors.encode_to_vec())?;
    let pool = DescriptorPool::from_file_descriptor_set(descriptors.clone())?;
    fs::write(path.with_file_name("lists.rs"), lists_of_requests(&pool))?;
    if env::var_os("CARGO_CFG_MADSIM").is_some() {
        madsim_tonic_build::configure()
            .bytes(["."])
            // It would name paths that do not exist, and cargo would rebuild this crate and its dependents each time.
            .emit_rerun_if_changed(false)
            .file_descriptor_set_path(&path)
            .skip_protoc_run()
            .compile_protos(&FILES, &[ROOT])?;
    } else {
        tonic_prost_build::configure().bytes(".").codec_path("crate::codec::BoundedCodec").compile_fds(descriptors)?;
    }
    Ok(())
}

/// The body of `bounded::lists`, so that no request with a list can be forgotten there.
fn lists_of_requests(pool: &DescriptorPool) -> String {
    let mut arms = BTreeSet::new();
    for service in pool.services() {
        for request in service.methods().map(|method| method.input()) {
            let (name, lists) =
                (request.full_name().replacen("verdict", "crate", 1).replace('.', "::"), lists(&request));
            let lists: Vec<_> = lists.iter().map(|(name, path)| format!("({name:?}, &{path:?})")).collect();
            if !lists.is_empty() {
                arms.insert(format!("id if id == TypeId::of::<{name}>() => &[{}],\n", lists.join(", ")));
            }
        }
    }
    format!("match TypeId::of::<M>() {{\n{}_ => &[],\n}}", String::from_iter(arms))
}

fn lists(message: &MessageDescriptor) -> Vec<(String, Vec<u32>)> {
    let mut found = Vec::new();
    for field in message.fields() {
        let inner = match field.kind() {
            Kind::Message(inner) => lists(&inner),
            Kind::String | Kind::Bytes => Vec::new(),
            _ => {
                // No field has the number 0: it stands for the numbers of a list.
                found.extend(field.is_list().then(|| (field.name().to_owned(), vec![field.number(), 0])));
                continue;
            }
        };
        found.extend((field.is_list() || field.is_map()).then(|| (field.name().to_owned(), vec![field.number()])));
        for (name, path) in inner {
            found.push((format!("{}.{name}", field.name()), [vec![field.number()], path].concat()));
        }
    }
    found
}
