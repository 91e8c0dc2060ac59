package entities;

import jakarta.persistence.ElementCollection;
import jakarta.persistence.Entity;
import jakarta.persistence.FetchType;
import jakarta.persistence.Id;
import jakarta.persistence.Version;
import java.util.HashSet;
import java.util.Set;

/** It has a package of its own, so that the other tests' applications do not find it. */
@Entity
public class Basket {
    @Id
    public int id;

    @Version
    public Integer version;

    public String status;

    @ElementCollection(fetch = FetchType.EAGER)
    public Set<String> items = new HashSet<>();
}
