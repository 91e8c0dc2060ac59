# A snapshot that differs fails its test and leaves no `.snap.new` file. `INSTA_UPDATE=always` overrides this.
behavior:
  update: "no"
