//! Files of the web dashboard. `web/` contains their source, and the command that builds them.

/// A file of the dashboard.
#[derive(Debug)]
pub struct Asset {
    pub path: &'static str,
    pub content_type: &'static str,
    pub bytes: &'static [u8],
}

macro_rules! asset {
    ($path:literal, $content_type:literal, $file:literal) => {
        Asset {
            path: $path,
            content_type: $content_type,
            bytes: include_bytes!(concat!("../../../web/dist/", $file)),
        }
    };
}

static ASSETS: [Asset; 4] = [
    asset!("/", "text/html; charset=utf-8", "index.html"),
    asset!("/app.js", "text/javascript; charset=utf-8", "app.js"),
    asset!("/app.css", "text/css; charset=utf-8", "app.css"),
    asset!("/icon.svg", "image/svg+xml", "icon.svg"),
];

/// Content-Security-Policy of all files: nothing from other hosts, and no inline script or style.
pub(crate) const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; \
    connect-src 'self'; img-src 'self' data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

impl Asset {
    /// Returns the file for a request, if there is one. The files are public, as they contain no data.
    pub fn find(method: &str, target: &str) -> Option<&'static Asset> {
        let path = target.split_once('?').map_or(target, |(path, _)| path);
        ASSETS.iter().find(|asset| asset.path == path && ["GET", "HEAD"].contains(&method))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_found_by_path_and_method() {
        let found = |method, target| Asset::find(method, target).map(|asset| asset.path);
        assert_eq!(found("GET", "/"), Some("/"));
        assert_eq!(found("HEAD", "/app.js?x=1"), Some("/app.js"));
        assert_eq!((found("POST", "/"), found("GET", "/app.j"), found("GET", "")), (None, None, None));
    }

    #[test]
    fn page_has_no_inline_script_or_style_and_loads_known_files() {
        let page = std::str::from_utf8(ASSETS[0].bytes).unwrap();
        assert!(
            !page.contains("<style") && !page.contains(" style=") && !page.contains("<script>"),
            "{page}"
        );
        let links = page.split(['"', '\'']).filter(|text| text.starts_with('/') || text.starts_with("./"));
        let known = |link: &&str| Asset::find("GET", link.trim_start_matches('.')).is_some();
        let links: Vec<&str> = links.collect();
        assert!(links.len() >= 3 && links.iter().all(known), "{links:?}");
    }
}
