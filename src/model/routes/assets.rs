//! Recognizes the files that a page loads, and those whose names contain a hash of their content.
//!
//! Browsers keep a hashed file for a year, so a name that a person may have chosen does not count as hashed.

const CODE: [&str; 5] = ["js", "mjs", "css", "wasm", "map"];
const MEDIA: [&str; 14] =
    ["avif", "eot", "gif", "ico", "jpeg", "jpg", "json", "otf", "png", "svg", "ttf", "webp", "woff", "woff2"];
/// Next.js, SvelteKit, Astro and Nuxt give a new name to each changed file in these directories.
const HASHED_DIRECTORIES: [&str; 4] = ["_next/static/", "_app/immutable/", "_astro/", "_nuxt/"];
/// Nuxt's exception, which announces a new release.
const NUXT_LATEST: &str = "builds/latest.json";
/// The length of a hash from Vite, Rollup and esbuild.
const SHORT_HASH: usize = 8;

/// Whether the path names a script or a style sheet.
pub fn is_code(path: &str) -> bool {
    path.rsplit_once('.').is_some_and(|(_, extension)| CODE.contains(&extension))
}

/// Whether the path names a script, style sheet, font or image whose content never changes.
pub fn is_hashed(path: &str) -> bool {
    let mut segments = path.rsplit('/');
    let Some((stem, extension)) = segments.next().and_then(|name| name.rsplit_once('.')) else {
        return false;
    };
    let is_code = CODE.contains(&extension);
    if !is_code && !MEDIA.contains(&extension) {
        return false;
    }

    let is_below = |directory: &&str| path.starts_with(directory) || path.contains(&format!("/{directory}"));
    if HASHED_DIRECTORIES.iter().any(is_below) {
        return !path.ends_with(NUXT_LATEST);
    }

    let is_bundled = matches!(segments.next(), Some("assets" | "chunks"));
    // Short hex strings in the names of images are often ids or colours.
    let hex_min = if is_code || is_bundled { SHORT_HASH } else { 16 };
    if stem.split(['.', '-', '_']).any(|part| part.len() >= hex_min && is_hex_hash(part)) {
        return true;
    }

    let Some(start) = stem.len().checked_sub(SHORT_HASH + 1) else { return false };
    let [separator @ (b'-' | b'.'), hash @ ..] = &stem.as_bytes()[start..] else { return false };
    let is_base64 = hash.iter().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(byte));
    let is_base32 = hash.iter().all(|byte| matches!(byte, b'A'..=b'Z' | b'2'..=b'7'));
    let has_capital = hash.iter().any(u8::is_ascii_uppercase);
    let has_lower_case = hash.iter().any(u8::is_ascii_lowercase);

    match (is_code, is_bundled) {
        _ if !is_base64 => false,
        (true, _) if *separator == b'-' && is_base32 && has_capital => true,
        (true, true) if *separator == b'-' => has_capital && !has_only_words(hash, 4),
        (true, false) if *separator == b'.' => false,
        (true, _) | (_, true) => has_capital && has_lower_case && !has_only_words(hash, 2),
        (false, false) => false,
    }
}

/// Has digits and letters, unlike a word, a date, or a date with a suffix such as `20240101a`.
fn is_hex_hash(part: &str) -> bool {
    part.bytes().all(|byte| byte.is_ascii_hexdigit())
        && part.bytes().any(|byte| byte.is_ascii_digit())
        && part.bytes().rev().skip(usize::from(part.starts_with("20"))).any(|byte| byte.is_ascii_alphabetic())
}

/// Whether all letters form words of at least `length_min`, as in `SemiBold` and `Chart-v2`.
fn has_only_words(text: &[u8], length_min: usize) -> bool {
    let is_word =
        |word: &[u8]| word.len() >= length_min && word.iter().any(|byte| b"aeiouyAEIOU".contains(byte));
    text.chunk_by(|first, second| first.is_ascii_alphabetic() && second.is_ascii_lowercase())
        .all(|chunk| !chunk[0].is_ascii_alphabetic() || chunk == b"v" || is_word(chunk))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_from_bundlers_are_hashed_and_names_from_people_are_not() {
        let hashed = "assets/chart-B3xk9_Qa.js /assets/index-D-7pL0z-.css assets/index-DiwrgTda.css \
            assets/react-CHdo91hT.svg assets/inter-BOeWTOD4.woff2 main-5INURTSO.js static/js/7.3f2a9c1b.chunk.js \
            _nuxt/DlAUqK2U.js /docs/_next/static/chunks/a.js assets/chunks/theme.Dw7pL0zc.js";
        for path in hashed.split(' ') {
            assert!(is_hashed(path), "{path}");
        }

        let chosen = "assets/app.js assets/my-template.js assets/admin-Settings.js assets/nav-SideMenu.js \
            assets/Inter-SemiBold.woff2 assets/jquery.scrollTo.js assets/photo-20240101a.jpg assets/app-20240101.js \
            assets/report-B3xk9_Qa.pdf assets/page-B3xk9_Qa.html assets/trip-IMG_2024.jpg users/3f2a9c1b.png \
            _nuxt/builds/latest.json learn_astro/app.js service-worker.js assets/é-éééé.js";
        for path in chosen.split(' ') {
            assert!(!is_hashed(path), "{path}");
        }
    }
}
