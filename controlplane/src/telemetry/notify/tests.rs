//! Delivery to HTTP and SMTP servers on the loopback interface.

use axum::Router;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use novacron_protocol::metrics::alert::AlertSeverity;
use ring::hmac;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpListener;
use tokio::sync::mpsc;

use super::*;

const NOW: Timestamp = Timestamp(1_800_000_000_000);

fn alert() -> Alert {
    Alert {
        rule: "disk-full".parse().unwrap(),
        severity: AlertSeverity::Critical,
        labels: [("host".to_owned(), "h1".to_owned())].into(),
        summary: "free <5%".to_owned(),
        started_at: UtcTime(NOW),
        ended_at: None,
    }
}

fn webhook(url: String) -> ReceiverTarget {
    ReceiverTarget::Webhook { url: Some(url), url_secret: None }
}

fn mail(url: &str, to: &str) -> ReceiverTarget {
    ReceiverTarget::Smtp {
        url: url.to_owned(),
        user: Some("ann".to_owned()),
        from: "NovaCron <alerts@example.org>".to_owned(),
        to: vec![to.to_owned()],
    }
}

async fn send(target: &ReceiverTarget) -> Result<(), DeliveryError> {
    deliver(&Outbound::new(None)?, target, Some("key"), "n-7", &[alert()], NOW).await
}

async fn listen(scheme: &str) -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("{scheme}://{}/", listener.local_addr().unwrap());
    (listener, url)
}

/// Starts a server that responds with `status`, and returns its URL and its requests.
async fn http_server(status: u16) -> (String, mpsc::Receiver<(request::Parts, String)>) {
    let (listener, url) = listen("http").await;
    let (requests_tx, requests_rx) = mpsc::channel(1);
    let router = Router::new().fallback(move |parts: request::Parts, body: String| {
        let _ = requests_tx.try_send((parts, body));
        std::future::ready(StatusCode::from_u16(status).unwrap())
    });
    tokio::spawn(axum::serve(listener, router).into_future());
    (url, requests_rx)
}

/// Sends a mail to a server with the given reply codes, and returns what the server read.
async fn smtp_exchange(auth: u16, recipient: u16) -> (Result<(), DeliveryError>, String) {
    let (listener, url) = listen("smtp").await;
    let server = tokio::spawn(async move {
        let (reader, mut writer) = listener.accept().await.unwrap().0.into_split();
        writer.write_all(b"220 ready\r\n").await.unwrap();
        let (mut lines, mut read) = (BufReader::new(reader).lines(), Vec::new());
        while let Ok(Some(line)) = lines.next_line().await {
            let reply = match line.split(' ').next().unwrap() {
                "EHLO" => "250-test\r\n250 AUTH PLAIN\r\n".to_owned(),
                "AUTH" => format!("{auth} login\r\n"),
                "RCPT" => format!("{recipient} recipient\r\n"),
                "DATA" => "354 continue\r\n".to_owned(),
                "MAIL" | "RSET" | "QUIT" | "." => "250 ok\r\n".to_owned(),
                _ => String::new(),
            };
            let _ = writer.write_all(reply.as_bytes()).await;
            read.push(line);
        }
        read.join("\n")
    });
    (send(&mail(&url, "ops@example.org")).await, server.await.unwrap())
}

#[tokio::test]
async fn webhook_is_signed_and_escaped_for_slack() {
    let (url, mut requests) = http_server(200).await;
    send(&webhook(url)).await.unwrap();
    let (parts, body) = requests.recv().await.unwrap();
    let signed = format!("n-7.1800000000.{body}");
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, b"key"), signed.as_bytes());
    let signature = format!("v1,{}", STANDARD.encode(tag));
    assert_eq!(parts.headers["webhook-signature"], signature);
    assert_eq!(parts.headers["webhook-id"], "n-7");
    assert_eq!(parts.headers["webhook-timestamp"], "1800000000");
    assert_eq!(sign("whsec_a2V5", "n-7", 1_800_000_000, &body).unwrap(), signature);
    let body: Value = body.parse().unwrap();
    let text = body["text"].as_str().unwrap();
    assert!(text.starts_with("[critical] disk-full: free &lt;5% (host=h1, since "), "{text}");
    assert_eq!(body["alerts"][0]["summary"], "free <5%");
}

#[test]
fn chat_message_counts_the_alerts_that_it_omits() {
    let text = chat_text(&vec![alert(); CHAT_ALERTS_MAX + 3]);
    assert_eq!(text.lines().skip(CHAT_ALERTS_MAX).collect::<Vec<_>>(), ["and 3 more"]);
}

#[tokio::test]
async fn alertmanager_gets_the_token_and_an_end_after_the_start() {
    let (url, mut requests) = http_server(200).await;
    send(&ReceiverTarget::Alertmanager { url }).await.unwrap();
    let (parts, body) = requests.recv().await.unwrap();
    assert_eq!(parts.uri.path(), "/api/v2/alerts");
    assert_eq!(parts.headers["authorization"], "Bearer key");
    let body: Value = body.parse().unwrap();
    assert_eq!(body[0]["labels"]["alertname"], "disk-full");
    assert_eq!(body[0]["endsAt"], json!(UtcTime(NOW + FIRING_TTL)));
    let skewed = Alert { ended_at: Some(UtcTime(Timestamp(1))), ..alert() };
    assert_eq!(postable_alert(&skewed, NOW)["endsAt"], json!(UtcTime(NOW)));
}

#[tokio::test]
async fn mail_has_credentials_a_stable_id_and_the_alert() {
    let (result, read) = smtp_exchange(235, 250).await;
    result.unwrap();
    for expected in [
        STANDARD.encode("\0ann\0key").as_str(),
        "RCPT TO:<ops@example.org>",
        "Message-ID: <n-7@example.org>",
        "Subject: NovaCron: [critical] disk-full",
        "free <5%",
    ] {
        assert!(read.contains(expected), "{expected} is not in {read}");
    }
}

#[tokio::test]
async fn only_a_refused_notification_is_a_permanent_failure() {
    for (status, is_permanent) in [(400, true), (401, false), (429, false), (503, false)] {
        let error = send(&webhook(http_server(status).await.0)).await.unwrap_err();
        assert_eq!(error.is_permanent(), is_permanent, "{error}");
    }
    for (auth, recipient, is_permanent) in [(235, 550, true), (235, 451, false), (535, 250, false)]
    {
        let error = smtp_exchange(auth, recipient).await.0.unwrap_err();
        assert_eq!(error.is_permanent(), is_permanent, "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn silent_mail_server_times_out() {
    let (_listener, url) = listen("smtp").await;
    let result = send(&mail(&url, "ops@example.org")).await;
    assert!(matches!(result, Err(DeliveryError::SmtpTimeout)), "{result:?}");
}

#[test]
fn malformed_targets_and_unencrypted_passwords_are_refused() {
    let to = "ops@example.org";
    check(&mail("smtps://mail.example", to)).unwrap();
    check(&mail("smtp://mail.example?tls=required", to)).unwrap();
    for target in [
        mail("smtp://mail.example", to),
        mail("smtp://mail.example?tls=opportunistic", to),
        mail("smtps://ann:key@mail.example", to),
        mail("smtps://mail.example", "ops"),
        webhook("ftp://chat.example".to_owned()),
    ] {
        assert!(check(&target).is_err(), "{target:?}");
    }
}

mod long {
    use super::*;

    #[tokio::test]
    async fn silent_webhook_times_out_without_revealing_its_path() {
        let (_listener, url) = listen("http").await;
        let error = send(&webhook(format!("{url}private-path"))).await.unwrap_err();
        assert!(!error.is_permanent() && !error.to_string().contains("private-path"), "{error}");
    }
}
