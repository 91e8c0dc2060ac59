package entities;

import jakarta.persistence.Entity;
import jakarta.persistence.Id;
import jakarta.persistence.ManyToOne;

/** A child of a basket with an assigned id. */
@Entity
public class Note {
    @Id
    public String text;

    @ManyToOne
    public Basket basket;
}
