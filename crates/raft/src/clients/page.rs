//! The files of the page for browsers. They tell nothing about the cluster, so a link from anywhere may lead to them. The script gets
//! all that it shows from the [HTTP API](crate::clients::web).

use axum::Router;
use axum::routing::get;
use wire::web_pages::{STYLE, page_file};

/// Path, kind and text of each file.
const FILES: [(&str, &str, &str); 4] = [
    ("/", "html", include_str!("page/index.html")),
    ("/script.js", "javascript", include_str!("page/script.js")),
    ("/cluster.css", "css", include_str!("page/cluster.css")),
    ("/shared.css", "css", STYLE),
];

pub fn router() -> Router {
    let mut router = Router::new();
    for (path, kind, text) in FILES {
        router = router.route(path, get(move || async move { page_file(kind, text) }));
    }
    router
}

pub fn has_file(path: &str) -> bool {
    FILES.iter().any(|(known, ..)| *known == path)
}
