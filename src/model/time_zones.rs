//! The one database of time zones, for schedules, the CLI and the dashboard.

use jiff::tz::TimeZoneDatabase;

/// The time zones in the binary.
///
/// jiff's default database is the host's files. Those differ between machines, and on Debian 13 they lack the older
/// names that browsers report, such as `Asia/Calcutta`.
pub fn database() -> TimeZoneDatabase {
    TimeZoneDatabase::bundled()
}
