class Invoice < ApplicationRecord
  # The database has no such constraint, so `save` would drop the record without an error.
  validates :item, exclusion: ["bad"]
end
