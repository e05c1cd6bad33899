//! `consort redis-server`: one node with the command line, the log and the pid file of Redis.

mod dump;
mod setup;

use std::fs::{self, File};
use std::io::{self, PipeWriter, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::process::ExitCode;
use std::time::Duration;

use consort_client::connection::Login;
use consort_server::config::redis_server::{Directives, RedisServer};
use consort_server::{Node, REDIS_VERSION, RedisFolder, StartFlags, log};
use rustix::fs::Mode;
use tokio::signal::unix::{SignalKind, signal};

use crate::{serve, terminal};

/// What a daemon tells its parent, unless it has an error to tell.
const READY: &str = "ready";

#[derive(clap::Args, Debug)]
pub struct Options {
    /// A redis.conf, then settings such as --port 6380; or --version
    #[arg(allow_hyphen_values = true, trailing_var_arg = true)]
    arguments: Vec<String>,
}

/// No other thread may exist yet.
pub fn run(Options { arguments }: &Options) -> Result<ExitCode, String> {
    if arguments.first().is_some_and(|flag| flag == "--version" || flag == "-v") {
        let build =
            format!("malloc=mimalloc bits={} build=consort-{}", usize::BITS, env!("CARGO_PKG_VERSION"));
        terminal::line(format_args!("Redis server v={REDIS_VERSION} sha=00000000:0 {build}"));
        return Ok(ExitCode::SUCCESS);
    }
    let invalid = |error| format!("invalid configuration\n{error}");
    let directives = Directives::read(arguments).map_err(invalid)?;
    std::env::set_current_dir(&directives.dir)
        .map_err(|error| format!("cannot use dir {}: {error}", directives.dir.display()))?;
    let start = StartFlags { rebuild: directives.rebuilds, force_new_cluster: directives.forces_new_cluster };
    let server = RedisServer::new(directives, &serve::environment()).map_err(invalid)?;
    let _ = replace_command_line(&server, arguments.len());
    let mut parent = server.daemonize.then(daemonize).transpose().map_err(|error| error.to_string())?;
    let outcome = crate::in_runtime(run_node(server, start, &mut parent));
    if let (Some(mut parent), Err(reason)) = (parent, &outcome) {
        let _ = parent.write_all(reason.as_bytes());
    }
    outcome
}

async fn run_node(
    mut server: RedisServer,
    start: StartFlags,
    parent: &mut Option<PipeWriter>,
) -> Result<ExitCode, String> {
    // The log, the pid file and the socket are for other programs, so they keep the inherited umask.
    let allowed = 0o777 & !rustix::process::umask(Mode::RWXG | Mode::RWXO).as_raw_mode();
    let shared = fs::Permissions::from_mode(0o666 & allowed);
    if server.lacks_unix_mode {
        server.config.unix_mode = allowed;
    }
    match server.logfile.clone() {
        Some(path) => {
            log_to(path, shared.clone()).map_err(|error| format!("cannot open logfile: {error}"))?
        }
        None => redirect(&io::stdout(), &[2]),
    }
    crate::ignored_signals::install()?;
    let (_ignored, signalled) = (signal(SignalKind::hangup()), serve::stop_signal(false)?);
    log::start(&server.config.node, &server.config.log, server.config.log_format);
    server.warnings.iter().for_each(terminal::warning);
    if !server.ignored.is_empty() {
        let names = Vec::from_iter(server.ignored.clone()).join(", ");
        terminal::warning(format_args!("these settings have no meaning here and are ignored: {names}"));
    }
    let folder = RedisFolder::open(&mut server)?;
    let (sender, connections) = tokio::sync::mpsc::unbounded_channel();
    // Dropping this admits clients, so after a failure it outlives the node.
    let mut login = Login { own_node: Some(sender), ..Login::default() };
    let (mut failure, mut pidfile) = (None, None);
    let stop = async {
        let failed = async {
            setup::run(&server, &folder, &login).await?;
            login.own_node = None;
            Ok::<(), String>(())
        };
        tokio::select! {
            Err(reason) = failed => failure = Some(reason),
            () = signalled => {}
        }
    };
    let on_ready = |node: Node| {
        node.set_dump_writer(dump::Writer(folder.dump.clone()));
        let pid = std::process::id();
        pidfile = server.pidfile.as_ref();
        if let Some(Err(error)) =
            pidfile.map(|path| create(path, &shared).and_then(|()| fs::write(path, format!("{pid}\n"))))
        {
            tracing::warn!(%error, "cannot write pidfile");
        }
        let (time, ports) =
            (jiff::Timestamp::now().strftime("%d %b %Y %T%.3f"), server.config.client_ports());
        let kind = ports.first().map_or("unix", |port| if port.is_plain { "tcp" } else { "tls" });
        log::print(tracing::Level::INFO, &format!("{pid}:M {time} * Ready to accept connections {kind}"));
        let _ = parent.take().map(|mut parent| parent.write_all(READY.as_bytes()));
    };
    let config = server.config.clone();
    let outcome = serve::run_node(config, start, Some(connections), on_ready, stop).await;
    let _ = pidfile.map(fs::remove_file);
    failure.map_or(outcome, Err)
}

/// Replaces the last `count` arguments in the process list by the address, as Redis does, since they may hold
/// passwords. Only Linux has these files.
fn replace_command_line(server: &RedisServer, count: usize) -> Option<()> {
    // The fields `arg_start` and `arg_end` are the 46th and 47th after the program's name.
    let status = fs::read_to_string("/proc/self/stat").ok()?;
    let mut fields = status.rsplit_once(')')?.1.split_whitespace().skip(45).map(str::parse::<u64>);
    let (start, end) = (fields.next()?.ok()?, fields.next()?.ok()?);
    let bytes: usize = std::env::args_os().rev().take(count).map(|word| word.len() + 1).sum();
    let first = end.checked_sub(bytes as u64).filter(|first| *first > start)?;
    let title = match (&server.config.listen_client, &server.config.listen_unix) {
        (address, Some(socket)) if address.port == 0 => format!("unixsocket:{}", socket.display()),
        (address, _) => address.to_string().replace("0.0.0.0", "*"),
    };
    let mut title = title.into_bytes();
    title.truncate(bytes.saturating_sub(1));
    title.resize(bytes, 0);
    File::options().write(true).open("/proc/self/mem").ok()?.write_all_at(&title, first).ok()
}

/// Leaves an existing file as it is.
fn create(path: &str, permissions: &fs::Permissions) -> io::Result<()> {
    match File::create_new(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        created => created?.set_permissions(permissions.clone()),
    }
}

/// Keeps reopening the file, because logrotate sends Redis no signal.
fn log_to(path: String, permissions: fs::Permissions) -> io::Result<()> {
    let open = move || {
        create(&path, &permissions)?;
        File::options().create(true).append(true).open(&path).map(|it| redirect(&it, &[1, 2]))
    };
    open()?;
    std::thread::spawn(move || {
        loop {
            std::thread::sleep(Duration::from_secs(1));
            let _ = open();
        }
    });
    Ok(())
}

#[allow(unsafe_code)]
fn redirect(to: &impl AsRawFd, standard_streams: &[i32]) {
    for stream in standard_streams {
        // SAFETY: the standard streams stay open, and no value owns them.
        unsafe { libc::dup2(to.as_raw_fd(), *stream) };
    }
}

/// Succeeds only in the child. The parent exits once that is ready, or returns its error.
#[allow(unsafe_code)]
fn daemonize() -> io::Result<PipeWriter> {
    let ((mut reader, writer), mut message) = (io::pipe()?, String::new());
    // SAFETY: the process has one thread.
    match unsafe { libc::fork() } {
        -1 => return Err(io::Error::last_os_error()),
        0 => {
            rustix::process::setsid()?;
            redirect(&File::options().read(true).write(true).open("/dev/null")?, &[0, 1, 2]);
            return Ok(writer);
        }
        _ => drop(writer),
    }
    reader.read_to_string(&mut message)?;
    if message == READY {
        std::process::exit(0);
    }
    Err(io::Error::other(format!("the node stopped before it was ready\n{message}")))
}
