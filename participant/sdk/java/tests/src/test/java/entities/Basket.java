package entities;

import jakarta.persistence.CascadeType;
import jakarta.persistence.ElementCollection;
import jakarta.persistence.Entity;
import jakarta.persistence.FetchType;
import jakarta.persistence.Id;
import jakarta.persistence.OneToMany;
import jakarta.persistence.Version;
import java.util.ArrayList;
import java.util.HashSet;
import java.util.List;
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

    @OneToMany(mappedBy = "basket", cascade = CascadeType.ALL, orphanRemoval = true, fetch = FetchType.EAGER)
    public Set<Line> lines = new HashSet<>();

    @OneToMany(mappedBy = "basket", cascade = CascadeType.ALL, orphanRemoval = true)
    public List<Note> notes = new ArrayList<>();

    /** A flush stores no change to this collection. */
    @OneToMany(mappedBy = "basket")
    public Set<Line> shownLines = new HashSet<>();
}
