//! Reads the code and the transcripts of a README.

pub fn blocks<'page>(page: &'page str, language: &str) -> impl Iterator<Item = &'page str> {
    let fenced = page.split("\n```").skip(1).step_by(2);
    fenced.filter_map(move |block| block.strip_prefix(language)?.strip_prefix('\n'))
}

/// Returns what a `curl` command of the transcript prints.
pub async fn curl(line: &str) -> String {
    let client = reqwest::Client::new();
    let (options, url) = line.rsplit_once(' ').unwrap();
    let request = match options.split_once("--json ") {
        Some((_, body)) => client
            .post(url)
            .header("content-type", "application/json")
            .body(body.trim_matches('\'').to_owned()),
        None => client.get(url),
    };
    let response = request.send().await.unwrap();
    let status = response.status().as_u16();
    format!("{} {status}", response.text().await.unwrap())
}
