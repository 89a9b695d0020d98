//! Rebuilds a release agent when the embedded site page changes. Debug builds read it from disk.

use std::path::Path;

const DIST: &str = "../dashboard/site/dist";

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    if std::env::var("PROFILE").is_ok_and(|profile| profile == "release") {
        // Cargo would treat a missing directory as changed in every build.
        let watched = if Path::new(DIST).exists() { DIST } else { "../dashboard/site" };
        println!("cargo::rerun-if-changed={watched}");
    }
}
