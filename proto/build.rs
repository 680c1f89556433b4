//! Generates the gRPC code without protoc: protox compiles the .proto files to a descriptor set, from which the
//! generator of tonic or, with `--cfg madsim`, of the simulated tonic creates Rust code.

use std::{env, error::Error, fs, path::PathBuf};

use prost::Message as _;

const FILES: [&str; 2] = ["verdict/v1/verdict.proto", "verdict/peer/v1/peer.proto"];
const ROOT: &str = "proto";

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed={ROOT}");
    println!("cargo::rustc-check-cfg=cfg(madsim)");
    let descriptors = protox::compile(FILES, [ROOT])?;
    let path = PathBuf::from(env::var("OUT_DIR")?).join("verdict.descriptors");
    fs::write(&path, descriptors.encode_to_vec())?;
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
