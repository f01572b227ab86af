//! The files of the page for browsers. They tell nothing about the cluster, so a link from anywhere may lead to them. The script gets
//! all that it shows from the [HTTP API](crate::clients::web).

use axum::Router;
use axum::routing::get;
use wire::web_pages::{STYLE, page_file};

pub fn router() -> Router {
    let file = |kind, text| get(move || async move { page_file(kind, text) });
    let script = include_str!("page/script.js");
    let style = include_str!("page/cluster.css");
    Router::new()
        .route("/", file("html", include_str!("page/index.html")))
        .route("/script.js", file("javascript", script))
        .route("/cluster.css", file("css", style))
        .route("/shared.css", file("css", STYLE))
}
