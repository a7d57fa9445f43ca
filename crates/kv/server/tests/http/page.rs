//! Tests of the console's static files.

use std::fs;

use raftwright_server::http::page_file;

/// Returns the URL path and the contents of each file. Panics if a file in the directory is not
/// served.
fn files() -> Vec<(String, &'static str)> {
    let served = |file: fs::DirEntry| {
        let path = format!("/{}", file.file_name().display());
        let text = page_file(&path).unwrap_or_else(|| panic!("{path} is not served"));
        (path, text)
    };
    let folder = fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/src/http/page/files"));
    folder.expect("the folder").map(|file| served(file.expect("a file"))).collect()
}

#[test]
fn the_page_loads_no_external_resources() {
    for (path, text) in files() {
        let foreign = ["https://", "http://", "//cdn", "@import"];
        let named = |line: &&str| {
            let is_harmless = line.contains("www.w3.org") || line.starts_with("/** @import {");
            foreign.iter().any(|mark| line.contains(mark)) && !is_harmless
        };
        assert_eq!(text.lines().find(named), None, "{path}");
    }
}

#[test]
fn every_referenced_script_and_stylesheet_exists() {
    for (path, text) in files() {
        for quoted in text.split(['"', '\'']) {
            let file = quoted.strip_prefix("./").map(|name| format!("/{name}"));
            let file = file.unwrap_or_else(|| quoted.to_owned());
            let named = file.starts_with('/') && (file.ends_with(".js") || file.ends_with(".css"));
            assert!(!named || page_file(&file).is_some(), "{path} names {file}");
        }
    }
}
