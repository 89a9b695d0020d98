//! Downloads from a local HTTP server.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::sync::mpsc::{self, Receiver};
use std::{fs, thread};

use novacron_import::{catalogue, fetch};

use crate::fixture::Folder;

/// SHA-256 of `abc`, from FIPS 180-2.
const ABC: &str = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";

/// Sends one response per connection. Returns the server's URL and its requests in lower case.
fn serve(responses: Vec<String>) -> (String, Receiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let (sender, requests) = mpsc::channel();
    thread::spawn(move || {
        for response in responses {
            let (mut stream, _) = listener.accept().unwrap();
            let lines = BufReader::new(&stream).lines().map(Result::unwrap);
            let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            let _ = sender.send(head.join("\n").to_lowercase());
            stream.write_all(format!("HTTP/1.1 {response}").as_bytes()).unwrap();
        }
    });
    (url, requests)
}

fn ok(len: usize, body: &str) -> String {
    format!("200 OK\r\nETag: \"v1\"\r\nContent-Length: {len}\r\n\r\n{body}")
}

#[test]
fn interrupted_download_resumes_unless_the_file_changed() {
    let rest = "206 Partial Content\r\nContent-Range: bytes 2-2/3\r\nContent-Length: 1\r\n\r\nc";
    for (second, content) in [(rest.to_owned(), "abc"), (ok(3, "new"), "new")] {
        let (folder, (url, requests)) = (Folder::new(), serve(vec![ok(3, "ab"), second]));
        let url = format!("{url}/a.img");
        fetch(&folder.workspace(), &url, None).unwrap_err();
        let text = fs::read_to_string(fetch(&folder.workspace(), &url, None).unwrap()).unwrap();
        assert_eq!(text, content);
        let request = requests.iter().nth(1).unwrap();
        assert!(request.contains("range: bytes=2-") && request.contains("if-range: \"v1\""));
        folder.assert_no_leftovers();
    }
}

#[test]
fn unsupported_url_scheme_is_not_taken_for_a_path() {
    let folder = Folder::new();
    let error = fetch(&folder.workspace(), "ftp://example.org/a.img", None).unwrap_err();
    assert!(error.to_string().contains("only http://"), "{error}");
}

#[test]
fn bad_download_is_refused_and_leaves_no_files() {
    for (response, cause) in [
        (ok(3, "abd"), "has checksum"),
        (ok(1 << 50, ""), "larger than the limit"),
        ("404 Not Found\r\nContent-Length: 0\r\n\r\n".to_owned(), "404"),
    ] {
        let (folder, (url, _)) = (Folder::new(), serve(vec![response]));
        let error = fetch(&folder.workspace(), &format!("{url}/a.img"), Some(ABC)).unwrap_err();
        assert!(error.to_string().contains(cause), "{error}");
        folder.assert_no_leftovers();
    }
}

#[test]
fn catalogue_file_redirects_an_image_to_a_mirror_with_a_checksum_list() {
    for line in [format!("{ABC} *a.img"), format!("SHA256 (a.img) = {ABC}")] {
        let list = format!("# comment\n{}  b.img\n{line}\n", "0".repeat(64));
        let (folder, (url, _)) = (Folder::new(), serve(vec![ok(list.len(), &list), ok(3, "abc")]));
        let file = folder.path("images.toml");
        fs::write(&file, format!("[debian-13]\nurl = '{url}/a.img'\nchecksum = '{url}/SUMS'"))
            .unwrap();
        let images = catalogue::load(&[file]).unwrap();
        assert!(images.contains_key("debian-12"));
        let (entry, workspace) = (&images["debian-13"], folder.workspace());
        assert!(entry.url.starts_with(&url));
        let path = fetch(&workspace, &entry.url, Some(&entry.checksum)).unwrap();
        assert_eq!(fs::read(path).unwrap(), b"abc");
    }
}
