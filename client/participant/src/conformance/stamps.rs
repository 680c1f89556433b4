//! Cases for stamps: the horizon, the cluster, its incarnation and its term.

use verdict_types::{ClusterId, Settlement, Vote};

use super::driver::{CheckResult, Driver, START};

pub(super) async fn unknown_behind_horizon(driver: &mut Driver<'_>) -> CheckResult {
    let unknown = driver.branch();
    let finished = driver.branch();
    let rolled_back = driver.branch();
    let fresh = driver.branch();
    driver.prepare(finished, Vote::Prepared).await?;
    driver.commit(finished, Settlement::Done).await?;
    driver.rollback(rolled_back, Settlement::Done).await?;

    let old = driver.stamp.horizon;
    driver.stamp.horizon = driver.days_later(1);
    driver.prepare(unknown, Vote::Refused).await?;
    driver.stamp.horizon = driver.days_later(2);
    driver.rollback(fresh, Settlement::Done).await?;
    // Whether or not the tombstone was deleted by now.
    driver.prepare(rolled_back, Vote::Refused).await?;
    driver.restart().await;
    // A delayed request has an older horizon.
    driver.stamp.horizon = old;
    driver.prepare(rolled_back, Vote::Refused).await?;
    driver.expect_effects(0, 1).await
}

pub(super) async fn records_kept_until_horizon(driver: &mut Driver<'_>) -> CheckResult {
    let (finished, rolled_back, other) = (driver.branch(), driver.branch(), driver.branch());
    driver.prepare(finished, Vote::Prepared).await?;
    driver.commit(finished, Settlement::Done).await?;
    driver.rollback(rolled_back, Settlement::Done).await?;
    for _ in 0..2 {
        // The latest horizon that has not passed any of these transactions.
        driver.stamp.horizon = START;
        driver.rollback(other, Settlement::Done).await?;
        driver.prepare(rolled_back, Vote::Refused).await?;
        driver.prepare(finished, Vote::Prepared).await?;
        driver.commit(finished, Settlement::Done).await?;
        driver.expect_effects(0, 1).await?;
        driver.expect_recover(&[]).await?;
        driver.restart().await;
    }
    Ok(())
}

pub(super) async fn records_are_deleted(driver: &mut Driver<'_>) -> CheckResult {
    let held = driver.branch();
    let others = [driver.branch(), driver.branch()];
    driver.prepare(held, Vote::Prepared).await?;
    for _ in 0..8 {
        let (committed, rolled_back) = (driver.branch(), driver.branch());
        driver.prepare(committed, Vote::Prepared).await?;
        driver.commit(committed, Settlement::Done).await?;
        driver.rollback(rolled_back, Settlement::Done).await?;
    }
    for (days, other) in (1..).zip(others) {
        driver.stamp.horizon = driver.days_later(days);
        driver.rollback(other, Settlement::Done).await?;
    }
    // The prepared branch, and the two tombstones from the requests that advanced the horizon.
    driver.expect_records_at_most(3).await?;
    driver.expect_recover(&[held]).await
}

pub(super) async fn deleted_tombstone(driver: &mut Driver<'_>) -> CheckResult {
    let (rolled_back, other) = (driver.branch(), driver.branch());
    driver.rollback(rolled_back, Settlement::Done).await?;
    driver.stamp.horizon = driver.days_later(1);
    driver.rollback(other, Settlement::Done).await?;
    for _ in 0..2 {
        driver.prepare(rolled_back, Vote::Refused).await?;
        driver.one_phase(rolled_back, false, false).await?;
        driver.expect_commit_not_done(rolled_back).await?;
        driver.expect_effects(0, 0).await?;
        driver.expect_recover(&[]).await?;
        driver.restart().await;
    }
    Ok(())
}

pub(super) async fn prepare_of_old_term(driver: &mut Driver<'_>) -> CheckResult {
    let (seen, late) = (driver.branch(), driver.branch());
    driver.prepare(seen, Vote::Prepared).await?;
    driver.stamp.term -= 1;
    driver.expect_no_vote(late).await?;
    driver.expect_effects(1, 0).await?;
    driver.expect_recover(&[seen]).await?;
    driver.stamp.term += 2;
    driver.prepare(late, Vote::Prepared).await?;
    driver.expect_effects(2, 0).await
}

pub(super) async fn prepared_kept_behind_horizon(driver: &mut Driver<'_>) -> CheckResult {
    let (committed, rolled_back, other) = (driver.branch(), driver.branch(), driver.branch());
    driver.prepare(committed, Vote::Prepared).await?;
    driver.prepare(rolled_back, Vote::Prepared).await?;
    driver.stamp.horizon = driver.days_later(30);
    driver.rollback(other, Settlement::Done).await?;
    driver.restart().await;
    driver.expect_recover(&[committed, rolled_back]).await?;
    driver.prepare(committed, Vote::Prepared).await?;
    for _ in 0..2 {
        driver.commit(committed, Settlement::Done).await?;
        driver.rollback(rolled_back, Settlement::Done).await?;
    }
    driver.expect_effects(0, 1).await
}

pub(super) async fn another_cluster(driver: &mut Driver<'_>) -> CheckResult {
    let (branch, unknown) = (driver.branch(), driver.branch());
    driver.prepare(branch, Vote::Prepared).await?;
    let own = driver.stamp;
    for _ in 0..2 {
        driver.stamp.cluster = ClusterId([8; 16]);
        driver.stamp.term = own.term + 10;
        driver.stamp.incarnation = own.incarnation + 10;
        driver.stamp.horizon = driver.days_later(10);
        driver.expect_no_answers(branch).await?;
        driver.expect_no_answers(unknown).await?;
        driver.expect_effects(1, 0).await?;
        driver.restart().await;
    }
    // None of the foreign stamps was recorded.
    driver.stamp = own;
    driver.prepare(unknown, Vote::Prepared).await?;
    driver.commit(branch, Settlement::Done).await?;
    driver.expect_effects(1, 1).await
}

pub(super) async fn older_incarnation(driver: &mut Driver<'_>) -> CheckResult {
    let branch = driver.branch();
    driver.prepare(branch, Vote::Prepared).await?;
    let own = driver.stamp;
    for _ in 0..2 {
        driver.stamp.incarnation = own.incarnation - 1;
        driver.stamp.term = own.term + 10;
        driver.expect_no_answers(branch).await?;
        driver.expect_effects(1, 0).await?;
        driver.restart().await;
    }
    driver.stamp = own;
    driver.prepare(branch, Vote::Prepared).await?;
    // After a restore there is a new incarnation, whose terms start again.
    driver.stamp.incarnation = own.incarnation + 1;
    driver.stamp.term = 1;
    let after = driver.branch();
    driver.prepare(after, Vote::Prepared).await?;
    driver.commit(branch, Settlement::Done).await?;
    driver.restart().await;
    driver.stamp = own;
    driver.expect_no_answers(branch).await?;
    driver.expect_no_answers(after).await?;
    driver.expect_effects(1, 1).await
}

pub(super) async fn outcome_of_old_term(driver: &mut Driver<'_>) -> CheckResult {
    let (committed, rolled_back) = (driver.branch(), driver.branch());
    driver.prepare(committed, Vote::Prepared).await?;
    driver.prepare(rolled_back, Vote::Prepared).await?;
    driver.stamp.term -= 1;
    driver.commit(committed, Settlement::Done).await?;
    driver.rollback(rolled_back, Settlement::Done).await?;
    driver.expect_effects(0, 1).await
}
