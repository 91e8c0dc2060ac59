package entities;

import jakarta.persistence.Entity;
import jakarta.persistence.GeneratedValue;
import jakarta.persistence.Id;
import jakarta.persistence.ManyToOne;

/** A child of a basket with a generated id. */
@Entity
public class Line {
    @Id
    @GeneratedValue
    public Long id;

    @ManyToOne
    public Basket basket;

    public int quantity;
}
