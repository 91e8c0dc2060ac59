package example.synod;

/** Makes a message a dead letter at once, if a consumer, confirm or cancel throws it. */
public class PermanentException extends RuntimeException {
    /** Creates one whose message operators will read. */
    public PermanentException(String message) {
        super(message);
    }
}
