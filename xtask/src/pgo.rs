//! `cargo xtask pgo`: the binary with profile-guided optimisation, a tenth to a fifth less processor time for each request.
//!
//! Consort is built with counters, small clusters of it are put under load ([`bench::train`](crate::bench::train)), and it is built once more by what was
//! counted (rustc book, "Profile-guided Optimization"). Where LLVM's BOLT is installed, what that made is counted the same way and laid out anew, so that
//! what runs stands together (Panchenko et al., "BOLT: A Practical Binary Optimizer for Data Centers and Beyond", CGO 2019). All of it goes below
//! `target/pgo`, so that other builds stay as they are.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use crate::bench;

/// Builds it and says where it is.
///
/// # Errors
/// `llvm-profdata` is not there, a build failed, or a cluster could not be put under load.
pub fn run() -> Result<(), String> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap_or(Path::new("."));
    let folder = bench::target_folder(root).join("pgo");
    let host = of_compiler("host")?;
    let tool = profile_tool(&host)?;
    let (counts, profile) = (folder.join("counts"), folder.join("consort.profdata"));
    // What other code has counted says nothing of this.
    if counts.exists() {
        fs::remove_dir_all(&counts).map_err(|error| format!("{}: {error}", counts.display()))?;
    }
    let bolt = Bolt::find();
    let steps = if bolt.is_some() { 5 } else { 3 };
    println!("1 of {steps}: a build that counts");
    let flags = format!("-Cprofile-generate={}", counts.display());
    let program = build(root, &folder.join("counting"), &host, &flags)?;
    println!("2 of {steps}: clusters under load");
    bench::train(&program, &folder)?;
    done(Command::new(&tool).arg("merge").arg("-o").arg(&profile).arg(&counts))?;
    println!("3 of {steps}: a build by what was counted");
    // What is generic is compiled for each crate that uses it, and not all of these are the same.
    // BOLT needs to know what refers to what it moves.
    let flags = format!(
        "-Cprofile-use={}\x1f-Cllvm-args=-no-pgo-warn-mismatch\x1f-Clink-arg=-Wl,--emit-relocs",
        profile.display()
    );
    let guided = build(root, &folder.join("guided"), &host, &flags)?;
    let program = folder.join("consort");
    match bolt {
        Some(bolt) => bolt.lay_out(&guided, &folder, &program)?,
        None => {
            println!(
                "LLVM's BOLT (llvm-bolt) is not installed: the code is not laid out anew, which would take a tenth off"
            );
            fs::copy(&guided, &program).map_err(|error| format!("{}: {error}", program.display()))?;
        }
    }
    println!("{}", program.display());
    Ok(())
}

/// LLVM's tools for what is linked already.
struct Bolt {
    bolt: PathBuf,
    merge: PathBuf,
}

impl Bolt {
    /// Looks for them: distributions add LLVM's version to the names. The newest is taken.
    fn find() -> Option<Bolt> {
        let tools = |suffix: &str| {
            Some(Bolt {
                bolt: installed(&format!("llvm-bolt{suffix}"))?,
                merge: installed(&format!("merge-fdata{suffix}"))?,
            })
        };
        tools("").or_else(|| (16..100).rev().find_map(|version| tools(&format!("-{version}"))))
    }

    /// Counts what runs of `guided` and writes it to `program` so that this stands together.
    fn lay_out(&self, guided: &Path, folder: &Path, program: &Path) -> Result<(), String> {
        println!("4 of 5: clusters under load once more");
        let (counting, counts) = (folder.join("laid-out-counting"), folder.join("laid-out-counts"));
        if counts.exists() {
            fs::remove_dir_all(&counts).map_err(|error| format!("{}: {error}", counts.display()))?;
        }
        fs::create_dir_all(&counts).map_err(|error| format!("{}: {error}", counts.display()))?;
        let mut file = std::ffi::OsString::from("--instrumentation-file=");
        file.push(counts.join("node"));
        let instrument = ["--instrument", "--instrumentation-file-append-pid", "-o"];
        quietly(Command::new(&self.bolt).arg(guided).args(instrument).arg(&counting).arg(file))?;
        bench::train(&counting, folder)?;
        println!("5 of 5: the code is laid out by what was counted");
        let files = fs::read_dir(&counts).map_err(|error| format!("{}: {error}", counts.display()))?;
        let files: Vec<PathBuf> = files.flatten().map(|file| file.path()).collect();
        let merged = folder.join("consort.fdata");
        quietly(Command::new(&self.merge).args(&files).arg("-o").arg(&merged))?;
        let how = [
            "--reorder-blocks=ext-tsp",
            "--reorder-functions=cdsort",
            "--split-functions",
            "--split-all-cold",
            "--split-eh",
            "--icf=1",
            "--update-debug-sections",
        ];
        quietly(
            Command::new(&self.bolt).arg(guided).args(how).arg("--data").arg(&merged).arg("-o").arg(program),
        )
    }
}

/// Runs what says a lot, which is shown only if it fails.
fn quietly(command: &mut Command) -> Result<(), String> {
    let name = command.get_program().to_string_lossy().into_owned();
    match command.output() {
        Ok(output) if output.status.success() => Ok(()),
        Ok(output) => Err(format!("{name} failed: {}", String::from_utf8_lossy(&output.stderr))),
        Err(error) => Err(format!("{name}: {error}")),
    }
}

/// Builds the binary for `host`, which is named so that build scripts are not built with these flags, too. A unit separator stands between flags, since
/// there may be spaces in paths.
fn build(root: &Path, folder: &Path, host: &str, flags: &str) -> Result<PathBuf, String> {
    let cargo = env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let mut command = Command::new(cargo);
    command.current_dir(root).args(["build", "--release", "--package", "consort", "--target", host]);
    done(command.env("CARGO_ENCODED_RUSTFLAGS", flags).env("CARGO_TARGET_DIR", folder))?;
    Ok(folder.join(host).join("release/consort"))
}

/// What the compiler says of itself under this heading.
fn of_compiler(heading: &str) -> Result<String, String> {
    let version = printed("rustc", &["-vV"])?;
    let found = version.lines().find_map(|line| line.strip_prefix(heading)?.strip_prefix(": "));
    found.map(str::to_owned).ok_or_else(|| format!("rustc -vV names no {heading}: {version}"))
}

/// `llvm-profdata`: that of the toolchain, or the distribution's for the same version of LLVM.
fn profile_tool(host: &str) -> Result<PathBuf, String> {
    let own = Path::new(&printed("rustc", &["--print", "sysroot"])?)
        .join(format!("lib/rustlib/{host}/bin/llvm-profdata"));
    if own.exists() {
        return Ok(own);
    }
    let version = of_compiler("LLVM version")?;
    let major = version.split('.').next().unwrap_or_default();
    installed(&format!("llvm-profdata-{major}")).ok_or_else(|| {
        format!("llvm-profdata is missing: rustup component add llvm-tools, or apt install llvm-{major}")
    })
}

fn installed(program: &str) -> Option<PathBuf> {
    env::split_paths(&env::var_os("PATH")?).map(|folder| folder.join(program)).find(|file| file.exists())
}

fn printed(program: &str, arguments: &[&str]) -> Result<String, String> {
    let output = Command::new(program).args(arguments).output();
    let output = output.map_err(|error| format!("{program}: {error}"))?;
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

fn done(command: &mut Command) -> Result<(), String> {
    let name = command.get_program().to_string_lossy().into_owned();
    match command.status() {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(format!("{name} failed: {status}")),
        Err(error) => Err(format!("{name}: {error}")),
    }
}
