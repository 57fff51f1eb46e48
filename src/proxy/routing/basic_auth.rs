//! HTTP Basic authentication (RFC 7617) against bcrypt hashes.

use crate::http::pages::Problem;
use http::HeaderValue;
use nodectl_base::fair_queue::{FairQueue, Limits};
use nodectl_model::ids::TenantName;
use std::cell::RefCell;
use std::collections::{BTreeMap, HashSet};
use std::sync::LazyLock;
use std::time::Duration;

const MAX_CACHED: usize = 4096;
const MAX_QUEUE_TIME: Duration = Duration::from_secs(10);

/// bcrypt is slow on purpose. It runs off the workers, one check at a time, so wrong passwords use at most one core.
/// Tenants take turns, so that guesses at one's password do not lock out the users of another.
static VERIFIER: LazyLock<FairQueue> =
    LazyLock::new(|| FairQueue::new(Limits { per_tenant: 1, total: 1, reserve: 0 }));

thread_local! {
    /// Digests of the (hash, password) pairs that were found to match.
    static VERIFIED: RefCell<HashSet<blake3::Hash>> = RefCell::default();
}

/// Checks an `Authorization` header against a map of user names to hashes.
///
/// # Errors
/// The credentials are missing or wrong, or too many checks are waiting.
pub async fn check(
    tenant: &TenantName,
    users: &BTreeMap<String, String>,
    authorization: Option<&HeaderValue>,
) -> Result<(), Problem> {
    let (user, password) = authorization.and_then(credentials).ok_or(Problem::Unauthorized)?;
    // An unknown user costs as much time as a known one.
    let known = users.get(&user);
    let hash = known.or(users.values().next()).ok_or(Problem::Unauthorized)?.clone();
    let digest = blake3::Hasher::new().update(hash.as_bytes()).update(&password).finalize();
    let is_cached = || known.is_some() && VERIFIED.with_borrow(|verified| verified.contains(&digest));
    if is_cached() {
        return Ok(());
    }

    let permit = tokio::time::timeout(MAX_QUEUE_TIME, VERIFIER.acquire(tenant.into())).await;
    let permit = permit.map_err(|_| Problem::RateLimited(MAX_QUEUE_TIME))?;
    // A browser sends many requests at once, and the first of them may have finished meanwhile.
    if is_cached() {
        return Ok(());
    }

    let verify = move || {
        let _permit = permit;
        bcrypt::verify(password, &hash)
    };
    if !matches!(tokio::task::spawn_blocking(verify).await, Ok(Ok(true))) || known.is_none() {
        return Err(Problem::Unauthorized);
    }

    VERIFIED.with_borrow_mut(|verified| {
        if verified.len() >= MAX_CACHED {
            verified.clear();
        }
        verified.insert(digest);
    });

    Ok(())
}

/// Whether an `Authorization` header has a password. The app's own tokens use other schemes.
pub fn is_basic(authorization: &HeaderValue) -> bool {
    authorization.as_bytes().get(..6).is_some_and(|scheme| scheme.eq_ignore_ascii_case(b"basic "))
}

fn credentials(authorization: &HeaderValue) -> Option<(String, Vec<u8>)> {
    let (_, encoded) = authorization
        .to_str()
        .ok()?
        .split_once(' ')
        .filter(|(scheme, _)| scheme.eq_ignore_ascii_case("basic"))?;
    let decoded = data_encoding::BASE64_NOPAD.decode(encoded.trim().trim_end_matches('=').as_bytes()).ok()?;
    let colon = decoded.iter().position(|byte| *byte == b':')?;
    Some((String::from_utf8(decoded[..colon].to_vec()).ok()?, decoded[colon + 1..].to_vec()))
}
