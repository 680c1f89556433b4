//! How long a node's disk and the cluster's limits last at the present rate.

mod trend;

use std::{collections::BTreeMap, time::Duration};

use verdict_protocol::{Limit, Rules, longest_key_life_ms};

use self::trend::Trend;

/// Its name among those of the limits.
pub const DISK: &str = "disk";
/// Open transactions can still end, and the log can be compacted, with this much room. It is at most an eighth of a disk.
const RESERVE_BYTES: u64 = 256 << 20;
/// The time left of whatever lasts longer.
const HORIZON: Duration = Duration::from_secs(30 * 86_400);

/// Of the file system with the data folder, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct DiskSpace {
    pub free: u64,
    pub total: u64,
}

#[derive(Clone, Debug, Default)]
pub struct Forecast {
    pub free_bytes: Option<u64>,
    /// For [`DISK`] and each limit. Zero if it is reached.
    pub time_left: BTreeMap<&'static str, Duration>,
}

impl Forecast {
    pub(crate) fn is_disk_full(&self) -> bool {
        self.time_left.get(DISK).is_some_and(Duration::is_zero)
    }
}

#[derive(Debug, Default)]
pub(crate) struct Forecaster {
    trends: BTreeMap<&'static str, Trend>,
    is_disk_full: bool,
}

impl Forecaster {
    /// `limits` has the use and the value of each.
    pub(crate) fn update(
        &mut self,
        now_ms: u64,
        disk: Option<DiskSpace>,
        mut limits: BTreeMap<&'static str, (u64, u64)>,
        rules: &Rules,
    ) -> Forecast {
        // Some file systems report no size.
        let disk = disk.filter(|disk| disk.total > 0);
        if let Some(DiskSpace { free, total }) = disk {
            let reserve = RESERVE_BYTES.min(total / 8);
            let margin = if self.is_disk_full { reserve / 4 } else { 0 };
            limits.insert(DISK, (total.saturating_sub(free), total - reserve - margin));
        }
        let time_left = limits.into_iter().map(|(name, (used, limit))| {
            let trend = self.trends.entry(name).or_default();
            trend.add(now_ms, used);
            let outruns_expiry = |growth: &f64| growth * longest_key_life_ms(rules) as f64 / 1_000.0 >= limit as f64;
            let growth = trend.growth().filter(|growth| name != Limit::Keys.name() || outruns_expiry(growth));
            (name, time_for(limit.saturating_sub(used), growth))
        });
        let forecast = Forecast { free_bytes: disk.map(|disk| disk.free), time_left: time_left.collect() };
        self.is_disk_full = forecast.is_disk_full();
        forecast
    }
}

/// In whole seconds.
fn time_for(room: u64, growth: Option<f64>) -> Duration {
    match growth {
        _ if room == 0 => Duration::ZERO,
        Some(growth) => Duration::from_secs_f64((room as f64 / growth).ceil().min(HORIZON.as_secs_f64())),
        None => HORIZON,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// After 1,000 seconds, with 10 GiB at first.
    fn seconds_left(keys_a_second: u64, bytes_a_second: u64) -> [u64; 2] {
        let (mut forecaster, mut forecast) = (Forecaster::default(), Forecast::default());
        for second in (0..=1_000).step_by(10) {
            let disk = DiskSpace { free: (10 << 30) - second * bytes_a_second, total: 10 << 30 };
            let keys = [("keys", (second * keys_a_second, 1_000_000))];
            forecast = forecaster.update(second * 1_000, Some(disk), keys.into(), &Rules::default());
        }
        ["keys", DISK].map(|name| forecast.time_left[name].as_secs())
    }

    #[test]
    fn the_time_left_follows_from_the_rate_unless_keys_expire_first() {
        assert_eq!(seconds_left(100, 1 << 20), [9_000, 10_240 - 256 - 1_000]);
        assert_eq!(seconds_left(11, 1), [HORIZON.as_secs(); 2]);
        assert_eq!(seconds_left(1_000, 10 << 20), [0, 0]);
    }

    #[test]
    fn a_disk_is_full_from_its_reserve_until_it_has_a_quarter_more() {
        let mut forecaster = Forecaster::default();
        let mut is_full = |free: u64, total: u64| {
            let disk = DiskSpace { free: free << 20, total: total << 20 };
            forecaster.update(0, Some(disk), BTreeMap::new(), &Rules::default()).is_disk_full()
        };
        assert_eq!([257, 256, 320, 321, 257].map(|free| is_full(free, 10_240)), [false, true, true, false, false]);
        assert_eq!([is_full(65, 512), is_full(64, 512), is_full(0, 0)], [false, true, false]);
    }
}
