package example.synod;

/** The field {@code error} of a reply. */
enum ErrorKind {
    NONE,
    RETRY,
    FAILED,
    IN_DOUBT;

    static ErrorKind of(String name) {
        return switch (name) {
            case "" -> NONE;
            case "retry" -> RETRY;
            case "in_doubt" -> IN_DOUBT;
            default -> FAILED;
        };
    }
}
