//! `cargo xtask pgo`: builds the binary with profile-guided optimisation, which saves 10-20% of CPU time per
//! request.
//!
//! Consort is built with instrumentation, run under load in small clusters
//! ([`bench::train`](crate::bench::train)), and rebuilt with the profile (rustc book, "Profile-guided
//! Optimization"). If LLVM's BOLT is installed, the result is profiled the same way and its layout is
//! optimised to keep hot code together (Panchenko et al., "BOLT: A Practical Binary Optimizer for Data
//! Centers and Beyond", CGO 2019). All output goes under `target/pgo`, so other builds are unaffected.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use crate::bench;

pub fn run() -> Result<(), String> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap_or(Path::new("."));
    let folder = bench::target_folder(root).join("pgo");
    let host = rustc_info("host")?;
    let tool = profile_tool(&host)?;
    let (profiles, profile) = (folder.join("counts"), folder.join("consort.profdata"));
    // Profiles from an earlier build do not apply.
    if profiles.exists() {
        fs::remove_dir_all(&profiles).map_err(|error| format!("{}: {error}", profiles.display()))?;
    }
    let bolt = Bolt::find();
    let steps = if bolt.is_some() { 5 } else { 3 };
    println!("1 of {steps}: instrumented build");
    let flags = format!("-Cprofile-generate={}", profiles.display());
    let program = build(root, &folder.join("counting"), &host, &flags)?;
    println!("2 of {steps}: training workload");
    bench::train(&program, &folder)?;
    run_checked(Command::new(&tool).arg("merge").arg("-o").arg(&profile).arg(&profiles))?;
    println!("3 of {steps}: optimised build");
    // Generic code is instantiated per crate and the copies can differ, so silence mismatch warnings. BOLT
    // needs relocations to move code.
    let mut flags = format!("-Cprofile-use={}\x1f-Cllvm-args=-no-pgo-warn-mismatch", profile.display());
    if bolt.is_some() {
        flags.push_str("\x1f-Clink-arg=-Wl,--emit-relocs");
    }
    let guided = build(root, &folder.join("guided"), &host, &flags)?;
    let program = folder.join("consort");
    match bolt {
        Some(bolt) => bolt.optimise_layout(&guided, &folder, &program)?,
        None => {
            println!(
                "LLVM's BOLT (llvm-bolt) is not installed: skipping layout optimisation, which would save \
                 about 10%"
            );
            fs::copy(&guided, &program).map_err(|error| format!("{}: {error}", program.display()))?;
        }
    }
    println!("checking the result under the same workload");
    bench::train(&program, &folder)?;
    println!("{}", program.display());
    Ok(())
}

struct Bolt {
    bolt: PathBuf,
    merge: PathBuf,
}

impl Bolt {
    /// Finds the tools. Distributions append the LLVM version to their names; the newest one wins.
    fn find() -> Option<Bolt> {
        let tools = |suffix: &str| {
            Some(Bolt {
                bolt: find_in_path(&format!("llvm-bolt{suffix}"))?,
                merge: find_in_path(&format!("merge-fdata{suffix}"))?,
            })
        };
        tools("").or_else(|| (16..100).rev().find_map(|version| tools(&format!("-{version}"))))
    }

    /// Profiles `guided`, and writes a copy with its hot code grouped together to `program`.
    fn optimise_layout(&self, guided: &Path, folder: &Path, program: &Path) -> Result<(), String> {
        println!("4 of 5: training workload for BOLT");
        let (instrumented, profiles) = (folder.join("laid-out-counting"), folder.join("laid-out-counts"));
        if profiles.exists() {
            fs::remove_dir_all(&profiles).map_err(|error| format!("{}: {error}", profiles.display()))?;
        }
        fs::create_dir_all(&profiles).map_err(|error| format!("{}: {error}", profiles.display()))?;
        let mut file = std::ffi::OsString::from("--instrumentation-file=");
        file.push(profiles.join("node"));
        let instrument = ["--instrument", "--instrumentation-file-append-pid", "-o"];
        run_quietly(Command::new(&self.bolt).arg(guided).args(instrument).arg(&instrumented).arg(file))?;
        bench::train(&instrumented, folder)?;
        println!("5 of 5: layout optimisation");
        let files = fs::read_dir(&profiles).map_err(|error| format!("{}: {error}", profiles.display()))?;
        let files: Vec<PathBuf> = files.flatten().map(|file| file.path()).collect();
        let merged = folder.join("consort.fdata");
        run_quietly(Command::new(&self.merge).args(&files).arg("-o").arg(&merged))?;
        let options = [
            "--reorder-blocks=ext-tsp",
            "--reorder-functions=cdsort",
            "--split-functions",
            "--split-all-cold",
            "--split-eh",
            "--icf=1",
            "--update-debug-sections",
        ];
        run_quietly(
            Command::new(&self.bolt)
                .arg(guided)
                .args(options)
                .arg("--data")
                .arg(&merged)
                .arg("-o")
                .arg(program),
        )
    }
}

/// Runs a verbose command, showing its output only if it fails.
fn run_quietly(command: &mut Command) -> Result<(), String> {
    let name = command.get_program().to_string_lossy().into_owned();
    match command.output() {
        Ok(output) if output.status.success() => Ok(()),
        Ok(output) => Err(format!("{name} failed: {}", String::from_utf8_lossy(&output.stderr))),
        Err(error) => Err(format!("{name}: {error}")),
    }
}

/// Builds the binary. Passing `host` as an explicit target keeps the flags away from build scripts. Flags are
/// separated by the ASCII unit separator, because paths may contain spaces.
fn build(root: &Path, folder: &Path, host: &str, flags: &str) -> Result<PathBuf, String> {
    let cargo = env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let mut command = Command::new(cargo);
    command.current_dir(root).args(["build", "--release", "--package", "consort", "--target", host]);
    command.arg("--locked").env("CARGO_PROFILE_RELEASE_LTO", "thin");
    run_checked(command.env("CARGO_ENCODED_RUSTFLAGS", flags).env("CARGO_TARGET_DIR", folder))?;
    Ok(folder.join(host).join("release/consort"))
}

fn rustc_info(heading: &str) -> Result<String, String> {
    let version = stdout_of("rustc", &["-vV"])?;
    let found = version.lines().find_map(|line| line.strip_prefix(heading)?.strip_prefix(": "));
    found.map(str::to_owned).ok_or_else(|| format!("rustc -vV has no {heading}: {version}"))
}

/// Finds `llvm-profdata`: the toolchain's, or the distribution's for the same LLVM version.
fn profile_tool(host: &str) -> Result<PathBuf, String> {
    let own = Path::new(&stdout_of("rustc", &["--print", "sysroot"])?)
        .join(format!("lib/rustlib/{host}/bin/llvm-profdata"));
    if own.exists() {
        return Ok(own);
    }
    let version = rustc_info("LLVM version")?;
    let major = version.split('.').next().unwrap_or_default();
    find_in_path(&format!("llvm-profdata-{major}")).ok_or_else(|| {
        format!("llvm-profdata is missing: rustup component add llvm-tools, or apt install llvm-{major}")
    })
}

fn find_in_path(program: &str) -> Option<PathBuf> {
    env::split_paths(&env::var_os("PATH")?).map(|folder| folder.join(program)).find(|file| file.exists())
}

fn stdout_of(program: &str, arguments: &[&str]) -> Result<String, String> {
    let output = Command::new(program).args(arguments).output();
    let output = output.map_err(|error| format!("{program}: {error}"))?;
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

fn run_checked(command: &mut Command) -> Result<(), String> {
    let name = command.get_program().to_string_lossy().into_owned();
    match command.status() {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(format!("{name} failed: {status}")),
        Err(error) => Err(format!("{name}: {error}")),
    }
}
