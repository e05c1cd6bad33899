//! The node's clocks.

use std::sync::OnceLock;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use consort_types::{Now, Time};

/// Reads the monotonic and wall clocks. Monotonic time counts from one hour before the node's start, so that
/// instants shortly before the start are representable.
///
/// Unlike [`Instant`], it keeps counting while the machine is suspended. Otherwise a leader would resume with
/// a lease that its followers have long seen expire. Nor does a time daemon change its rate, which chrony
/// does by more than leases tolerate.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    start_ns: i64,
}

const NANOS_PER_SECOND: i64 = 1_000_000_000;
const OFFSET_NS: i64 = 3600 * NANOS_PER_SECOND;

impl Clock {
    pub fn start() -> Clock {
        Clock { start_ns: since_boot_ns() }
    }

    pub fn now(&self) -> Now {
        let wall_ms = wall_clock_ms();
        Now { time: self.time(), wall_ms }
    }

    pub fn time(&self) -> Time {
        Time(((since_boot_ns() - self.start_ns).max(0) + OFFSET_NS) as u64)
    }

    /// Assumes no suspend between `instant` and now.
    pub fn time_of(&self, instant: Instant) -> Time {
        let (now, time) = (Instant::now(), self.time());
        time + instant.saturating_duration_since(now) - now.saturating_duration_since(instant)
    }

    /// Assumes no suspend between `time` and now. `None` for [`Time::NEVER`].
    pub fn instant_of(&self, time: Time) -> Option<Instant> {
        if time == Time::NEVER {
            return None;
        }
        let (present, now) = (self.time(), Instant::now());
        match time >= present {
            true => now.checked_add(time.since(present)),
            false => Some(now.checked_sub(present.since(time)).unwrap_or(now)),
        }
    }
}

/// The time since the machine booted, including suspend. Only the raw clock is not slewed, and Linux stops it
/// during suspend. Clocks are read through libc, where `consort verify` can intercept them.
fn since_boot_ns() -> i64 {
    system_clock_ns(libc::CLOCK_MONOTONIC_RAW) + suspended_ns()
}

#[cfg(not(target_os = "linux"))]
fn suspended_ns() -> i64 {
    0
}

/// How long the machine has been suspended since the first call. It never decreases.
#[cfg(target_os = "linux")]
fn suspended_ns() -> i64 {
    use std::sync::atomic::AtomicI64;
    use std::sync::atomic::Ordering::SeqCst;

    const PRECISION_NS: i64 = 500_000;
    static FIRST: OnceLock<i64> = OnceLock::new();
    static SUSPENDED: AtomicI64 = AtomicI64::new(0);
    static MEASURED_AT: AtomicI64 = AtomicI64::new(0);
    loop {
        let boot = system_clock_ns(libc::CLOCK_BOOTTIME);
        // A thread that was preempted between its readings has measured too little, and measures again.
        if boot - MEASURED_AT.load(SeqCst) < PRECISION_NS {
            return SUSPENDED.load(SeqCst);
        }
        // These two clocks are slewed alike.
        let difference = boot - system_clock_ns(libc::CLOCK_MONOTONIC);
        SUSPENDED.fetch_max(difference - FIRST.get_or_init(|| difference), SeqCst);
        MEASURED_AT.store(boot, SeqCst);
    }
}

fn system_clock_ns(clock: libc::clockid_t) -> i64 {
    read_clock_ns(clock).unwrap_or_else(|error| panic!("cannot read clock {clock}: {error}"))
}

#[inline]
fn read_clock_ns(clock: libc::clockid_t) -> std::io::Result<i64> {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the call only writes to `time`, which is valid for that.
    #[allow(unsafe_code)]
    match unsafe { libc::clock_gettime(clock, &raw mut time) } {
        0 => Ok(time.tv_sec * NANOS_PER_SECOND + time.tv_nsec),
        _ => Err(std::io::Error::last_os_error()),
    }
}

/// Measures the processor time of a thread, from any other.
#[derive(Clone, Copy, Debug)]
pub struct ThreadClock(Option<libc::clockid_t>);

impl ThreadClock {
    #[cfg(target_os = "linux")]
    pub fn of_current_thread() -> ThreadClock {
        let mut clock = 0;
        // SAFETY: the thread is alive, and the call only writes to `clock`.
        #[allow(unsafe_code)]
        let result = unsafe { libc::pthread_getcpuclockid(libc::pthread_self(), &raw mut clock) };
        ThreadClock((result == 0).then_some(clock))
    }

    #[cfg(not(target_os = "linux"))]
    pub fn of_current_thread() -> ThreadClock {
        ThreadClock(None)
    }

    /// `None` if the system has no such clock, or the thread has ended.
    pub fn read(self) -> Option<Duration> {
        read_clock_ns(self.0?).ok().map(|nanos| Duration::from_nanos(nanos as u64))
    }
}

/// The time since the first call. For measuring durations, as it is unaffected by wall clock changes.
pub fn monotonic() -> Duration {
    monotonic_at(Instant::now())
}

/// The value of [`monotonic`] at `instant`.
pub fn monotonic_at(instant: Instant) -> Duration {
    static START: OnceLock<Instant> = OnceLock::new();
    instant.saturating_duration_since(*START.get_or_init(|| instant))
}

pub fn monotonic_ms() -> u64 {
    monotonic().as_millis() as u64
}

/// Milliseconds since the Unix epoch; 0 if the clock is set earlier.
pub fn wall_clock_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |elapsed| elapsed.as_millis() as u64)
}
